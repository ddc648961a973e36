/* The built-in outer steps, with the bits of comm/reduction/formulas.py. */

/* A step without momentum; `rest` is 1 - lr. */
static inline number damped(number mean, number delta, number rest) {
    return rest != 0 ? mean + delta * rest : mean;
}

/* Replaces the mean by the next anchor, and updates the state. */
static void apply_formula(const OuterStep *step, element *restrict mean,
                          const element *restrict anchor, element *restrict state, size_t count) {
    const number rest = step->numbers[0];
    const number momentum = step->numbers[1];
    const number pull = step->numbers[2];
    const number gamma = step->numbers[3];
    switch (step->formula) {
    case HEAVY_BALL_STEP:
        for (size_t i = 0; i < count; i++) {
            number delta = anchor[i] - mean[i];
            mean[i] = damped(mean[i], delta, rest) - state[i] * pull;
            state[i] = state[i] * momentum + delta;
        }
        break;
    case NESTEROV_STEP:
        for (size_t i = 0; i < count; i++) {
            number delta = anchor[i] - mean[i];
            state[i] = state[i] * momentum + delta;
            mean[i] = damped(mean[i], delta, rest) - state[i] * pull;
        }
        break;
    case SLOWMO_STEP:
        for (size_t i = 0; i < count; i++) {
            number delta = anchor[i] - mean[i];
            mean[i] = damped(mean[i], delta, rest) - state[i] * pull;
            state[i] = state[i] * momentum + delta / gamma;
        }
        break;
    default:
        for (size_t i = 0; i < count; i++) {
            mean[i] = damped(mean[i], anchor[i] - mean[i], rest);
        }
    }
}

static void take_step(const OuterStep *step, size_t start, size_t count, element *mean) {
    ALIGNED number buffer[STRIP];
    const element *anchor = TYPED(read)(step->anchor, start, count, buffer);
    element *state = NULL;
    if (step->state.data) {
        state = (element *)step->state.data + start;
        prefetch(state, count * sizeof(number));
    }
    apply_formula(step, mean, anchor, state, count);
    TYPED(write)(step->anchor, start, count, mean);
}

static RARE void step_where_finite(const OuterStep *step, size_t start, size_t count,
                                   element *mean) {
    for (size_t i = 0; i < count; i++) {
        if (isfinite(mean[i])) {
            take_step(step, start + i, 1, mean + i);
        }
    }
}

/* Takes the step, if any, for a strip of the mean; with `checks` only where it is finite. */
void TYPED(outer_step)(const OuterStep *step, size_t start, size_t count, element *mean,
                       bool checks) {
    if (!step->anchor.data) {
        return;
    }
    if (!checks || TYPED(all_finite)(mean, count)) {
        take_step(step, start, count, mean);
        return;
    }
    step_where_finite(step, start, count, mean);
}
