"""What synchronous steps must give, computed by one process without localsgd."""

import torch

from support.model_zoo import build

STEPS = 6
_STATISTICS = ("running_mean", "running_var", "num_batches_tracked")


def seeded_loss(trainee, step, rank, size):
    """Dropout draws the same numbers in a rank and in the reference."""
    torch.manual_seed(1000 * step + rank)
    return trainee.loss(step, rank, size)


def one_process(name, sizes, weights, *, copies_statistics=False):
    """Runs each rank's batches on a replica, and steps on the weighted mean of their gradients.

    As in DDP, each step reads the saved buffers of rank 0. Statistics of normalizations stay each
    rank's own, unless ``copies_statistics``.

    Returns:
        The parameters, and the buffers after a flush.
    """
    first, *others = replicas = [build(name) for _ in sizes]
    shares = [weight / sum(weights) for weight in weights]
    for step in range(STEPS):
        for rank, replica in enumerate(replicas):
            replica.optimizer.zero_grad()
            seeded_loss(replica, step, rank, sizes[rank]).backward()
        for param, *copies in zip(*(replica.params for replica in replicas), strict=True):
            pairs = zip(shares, [param, *copies], strict=True)
            parts = [share * own.grad for share, own in pairs if own.grad is not None]
            param.grad = sum(parts[1:], parts[0]) if parts else None
        first.clip()
        first.optimizer.step()
        for other in others:
            _copy(first, other, copies_statistics and step < STEPS - 1)
    buffers = without_derived(_flushed_buffers(replicas))
    return [param.detach() for param in first.params], buffers


def without_derived(buffers):
    """A flush computes singular vectors from the weights, as ``test_spectral_norms.py`` checks."""
    return {name: buffer for name, buffer in buffers.items() if not name.endswith(("._u", "._v"))}


def saved_buffers(model):
    saved = model.state_dict()
    buffers = model.named_buffers(remove_duplicate=False)
    return {name: buffer for name, buffer in buffers if name in saved}


@torch.no_grad()
def _copy(source, target, copies_statistics):
    for value, param in zip(source.params, target.params, strict=True):
        param.copy_(value)
    for name, value in saved_buffers(source.model).items():
        if copies_statistics or not name.endswith(_STATISTICS):
            target.model.get_buffer(name).copy_(value)


def _flushed_buffers(replicas):
    """Those of rank 0, but the statistics of all ranks together, which count equally."""

    def mean(values):
        return sum(values) / len(replicas)

    of_ranks = [saved_buffers(replica.model) for replica in replicas]
    buffers = dict(of_ranks[0])
    for name in buffers:
        if name.endswith("running_var"):
            mean_name = name.replace("running_var", "running_mean")
            buffers[mean_name] = center = mean(own[mean_name] for own in of_ranks)
            buffers[name] = mean(own[name] + (own[mean_name] - center) ** 2 for own in of_ranks)
    return buffers
