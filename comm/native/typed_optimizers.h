/* Steps of inner optimizers in one pass over memory. They also set the gradient to zero. */

/* SGD.update of localsgd/optim/sgd.py; `buffer` is NULL without momentum. */
void TYPED(sgd)(element *restrict params, element *restrict grad, element *restrict buffer,
                size_t count, SgdOptions options) {
    const number lr = options.lr;
    const number momentum = options.momentum;
    const number undamped = options.undamped;
    const number decay = options.weight_decay;
    const bool decays = options.weight_decay != 0;
    if (!buffer) {
        for (size_t i = 0; i < count; i++) {
            params[i] -= (decays ? grad[i] + params[i] * decay : grad[i]) * lr;
            grad[i] = 0;
        }
        return;
    }
    for (size_t i = 0; i < count; i++) {
        number slope = decays ? grad[i] + params[i] * decay : grad[i];
        number average = buffer[i] * momentum + slope * undamped;
        buffer[i] = options.is_first ? slope : average;
        params[i] -= (options.is_nesterov ? slope + buffer[i] * momentum : buffer[i]) * lr;
        grad[i] = 0;
    }
}

/* Adam.update of localsgd/optim/adam.py, without amsgrad. */
void TYPED(adam)(element *restrict params, element *restrict grad, element *restrict mean,
                 element *restrict square, size_t count, AdamOptions options) {
    const number decay = options.weight_decay;
    const number shrinkage = options.shrinkage;
    const number share1 = options.share1;
    const number beta2 = options.beta2;
    const number share2 = options.share2;
    const number correction2 = options.correction2;
    const number eps = options.eps;
    const number step_size = options.step_size;
    const bool decays = options.weight_decay != 0;
    for (size_t i = 0; i < count; i++) {
        number slope = decays ? grad[i] + params[i] * decay : grad[i];
        mean[i] += (slope - mean[i]) * share1;
        square[i] = square[i] * beta2 + slope * slope * share2;
        number direction = mean[i] / (SQRT(square[i]) / correction2 + eps);
        params[i] = params[i] * shrinkage - direction * step_size;
        grad[i] = 0;
    }
}
