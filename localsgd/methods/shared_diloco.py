"""``SharedDiLoCo``: DiLoCo among independent jobs, through a folder or a bucket."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, Literal, TypedDict, Unpack, cast
from zlib import crc32

from localsgd.checks import agreed, checked_count, checked_flag, checked_number, refuse_options
from localsgd.comm import Codec, Communicator, codecs
from localsgd.comm.communicator import as_bytes
from localsgd.comm.groups.conversion import CommLike
from localsgd.core.options.several_optimizers import optimizers_in
from localsgd.core.stages import refuse_closed
from localsgd.lr import Rate, apply_rate
from localsgd.methods.method import LocalOptimizer, Method, nesterov
from localsgd.outer import OuterOptimizer
from localsgd.sites import Adapter, Data, Lot, SiteAverager, Where
from localsgd.sites.averager import InRun
from localsgd.store import weakly
from localsgd.tuning.inner_optimizer import kind_of

_INT8 = codecs.Int8()


class SharedOptions(TypedDict, total=False):
    """The options that ``SharedDiLoCo`` has in common with ``LocalSGD``."""

    buffers: Any
    comm: CommLike | None
    rate: Rate | None
    # Only in localsgd.torch.
    model: Any
    process_group: Any


class SharedDiLoCo(Method):
    """DiLoCo among jobs that start and end at any time, and share only a folder or a bucket.

    Each job, a *site*, starts, joins or resumes the run in the store, and takes its data from
    ``batches``. Every sample is in the model once per epoch, whichever sites are killed.

    Call ``step()`` or ``skip_step()`` after each batch, or after every ``accumulate`` batches.
    After a ``break``, ``close()`` leaves the run with this site's steps merged. With
    ``period="auto"``, a new job's Adam or RMSprop of torch or localsgd continues from a summary of
    another job's second moments, unless you have loaded a state.

    - A late update counts in the next round. A site sends heartbeats during long transfers.
    - At the end of the run, a site that has run out of data takes over the samples of a slow or
      silent one if that is faster. That one then only waits for the final model.
    - A site is dropped, and joins again, if its update has NaN, has 100 times the usual norm, or is
      truncated. The third time in a row, it ends with an error.
    - If the store fails, sites train the data that they hold, and try again for an hour, or for
      ``lost_after_s`` after a signal. At the start of a job it is an error at once.

    The site that calls a round merges it, unless another has a much faster link. It downloads the
    updates of all others, and every 32 rounds uploads a snapshot of 8 bytes per parameter. The
    store holds two snapshots and up to 64 means. Rank 0 needs memory for up to five more copies of
    the trained parameters, and for two more during a slow snapshot.
    """

    def __init__(
        self,
        optim: LocalOptimizer,
        store: Where,
        period: int | Literal["auto"] = 100,
        *,
        outer_lr: float = 0.7,
        outer_momentum: float = 0.9,
        outer: OuterOptimizer | None = None,
        compress: Codec | None = _INT8,
        lost_after_s: float = 60.0,
        keep: bool = False,
        name: str | None = None,
        **options: Unpack[SharedOptions],
    ) -> None:
        """Collective among the ranks of this job. It does not use the store yet.

        Args:
            optim: takes the local steps.
            store: a folder, a URL such as ``s3://bucket/run``, or a ``localsgd.sites.Store``.
            period: the steps of the fastest sites in a round. With "auto" it follows the sites'
                links, and the outer step and ``optim`` follow the rule of ``AutoSGD``.
            outer_lr, outer_momentum: as in ``DiLoCo``.
            outer: instead of these, ``SGD``, ``Adam``, ``Adagrad`` or ``Yogi`` of ``outer``.
            compress: the codec for updates and merges, which must send every value; None: float32.
                With "auto" the default is ``E3M0()``.
            lost_after_s: other sites get this one's data if it misses three rounds and is silent
                for this long.
            keep: whether the store keeps all updates and merges, for ``localsgd replay``.
            name: identifies the experiment; a job with another name is refused.
            options: ``model``, ``buffers`` and ``comm`` as in ``LocalSGD``. ``rate`` counts the
                samples of all sites instead of steps, as in ``lr.cosine(epochs * samples)``.

        Raises:
            TypeError, ValueError, MismatchError: as ``LocalSGD``.
        """
        known = SharedOptions.__annotations__
        refuse_options(self, options.keys() - known.keys(), known)
        default = nesterov(outer_lr, outer_momentum, {"outer": outer})
        if isinstance(period, str) and period != "auto":
            raise ValueError(f'period must be a number of steps or "auto", got {period!r}')
        if period == "auto" and (outer_lr, outer_momentum, outer) != (0.7, 0.9, None):
            raise TypeError('period="auto" chooses the outer step, got one: leave it out')

        def make(comm: Communicator, *_: object) -> SiteAverager:
            if period == "auto":
                given = optim if isinstance(optim, Sequence) else [optim]
                kind = kind_of([it for each in given for it in optimizers_in(each)])
                codec = codecs.E3M0() if compress is _INT8 else compress
                return SiteAverager(store, 0, comm, kind, codec, lost_after_s, keep, name)
            chosen = default() if outer is None else outer
            return SiteAverager(store, period, comm, chosen, compress, lost_after_s, keep, name)

        super().__init__(optim, make, **options)
        # The stage would follow this site's steps, and not the samples of all sites.
        self._stages.detach("rate")

    @property
    def _site(self) -> InRun:
        return cast(SiteAverager, self._core).rule

    @property
    def site(self) -> int | None:
        """This site's number, unique in the run; None until it has joined."""
        return self._site.number

    @property
    def merged_samples(self) -> int:
        """The samples of all sites that are in this site's model."""
        return self._site.merged_samples

    @property
    def progress(self) -> float:
        """How far the whole run is, from 0 to 1; between merges it is estimated."""
        data = self._site.data
        return 0.0 if data is None else self._site.samples / data.total

    def batches(
        self,
        samples: Any,
        batch_size: int | None = None,
        *,
        epochs: float = 1,
        seed: int = 0,
        shuffle: bool = True,
        accumulate: int = 1,
        total_samples: int | None = None,
        extend: bool = False,
        epoch: int | None = None,
    ) -> Iterator[Any]:
        """Joins the run, loads its model, and yields batches until the run is finished. Collective.

        Afterwards all sites have the same model. After a ``break``, call it again to continue.

        Args:
            samples: the number of samples; a batch is an array of their indices. With PyTorch also
                a ``DataLoader``, whose sampler is replaced, and whose batches are yielded.
            batch_size: the samples in a batch of one rank; sites may differ.
            epochs, seed, shuffle: how often the run trains each sample, and in which order. With
                ``epochs=0.5`` it trains half of them.
            accumulate: the number of batches after which you call ``step`` or ``skip_step``.
            total_samples: the length of the run instead of ``epochs``, for example steps times the
                global batch size, or tokens divided by the length of a sample.
            extend: whether to continue a finished run that was shorter.
            epoch: in a loop over epochs, the current one, from 0. The batches then end when all
                sites together have passed it, which is estimated between merges.

        Raises:
            ValueError: if settings or model differ from the run's, or the store is not suitable.
            OSError: if the store fails at the start, or later for an hour.
            RuntimeError: if this job is dropped three times in a row, for example because of NaN.
            Preempted: after ``SIGTERM`` or ``SIGUSR1``, once this site's steps are merged.
        """
        site, loads = self._site, []

        def prepare() -> Data:
            count, size, load = self._source(samples, batch_size)
            loads.append(load)
            count = checked_count("samples", count, at_least=1)
            if total_samples is not None and epochs != 1:
                raise TypeError("pass epochs or total_samples, got both")
            times = checked_number("epochs", epochs, above=0)
            total = count * int(times) + round(count * (times % 1)) or 1
            data = Data(
                count,
                checked_count("batch_size", size, at_least=1),
                checked_count(
                    "total_samples", total if total_samples is None else total_samples, at_least=1
                ),
                checked_count("seed", seed, at_least=0, at_most=2**63 - 1),
                checked_flag("shuffle", shuffle),
                checked_count("accumulate", accumulate, at_least=1),
                checked_flag("extend", extend),
            )
            if epoch is not None:
                checked_count("epoch", epoch, at_least=0)
                if epoch * count >= data.total:
                    raise ValueError(
                        f"epoch must be below the run's {data.total / count:g} epochs, got "
                        f"{epoch}: pass the number of epochs in your loop as epochs="
                    )
            if site.data not in (None, data):
                raise ValueError(f"batches() must continue with {site.data}, got {data}")
            return data

        if "closed" in self._stages.attached:
            refuse_closed()
        data = agreed(self.comm, "arguments of batches()", prepare, lambda it: [f"{it}, {epoch=}"])
        if site.data is None:
            self._stages.calls.begin()
            site.prepare(data, self._adapter(), self.optim)
        until = math.inf if epoch is None else (epoch + 1) * data.samples
        return self._with_rate(site.batches(loads[0], until if until < data.total else math.inf))

    def _with_rate(self, batches: Iterator[Any]) -> Iterator[Any]:
        for batch in batches:
            if self.rate is not None:
                apply_rate(self.rate, self._site.samples, self.param_groups)
            yield batch

    def _source(
        self, samples: Any, batch_size: int | None
    ) -> tuple[object, object, Callable[[Lot], Iterable[Any]]]:
        """The number of samples, the size of a batch, and what turns a lot into batches."""
        return samples, batch_size, iter

    def _adapter(self) -> Adapter:
        buffers, frozen, checksum = self.buffers, self._site.trained.frozen, 0
        all_rules = {} if buffers is None else buffers.rules
        rules = {name: rule for name, rule in all_rules.items() if rule not in ("equal", "keep")}
        views: Any = buffers
        constant = [arena[name] for arena in self.optim.arenas for name in frozen if name in arena]
        for array in [*constant, *(views[n] for n, it in all_rules.items() if it == "equal")]:
            checksum = crc32(as_bytes(array.reshape(-1)).data, checksum)

        def write(values: Any) -> None:
            for name, array in values.items():
                views[name] = array

        def read() -> dict[str, Any]:
            return {name: views[name] for name in rules}

        return Adapter(weakly(self._reset_state), checksum, rules, read, write)

    def record_loss(self, loss: Any) -> None:
        """Records the loss of a batch for ``localsgd status``, without waiting for a device."""
        self._site.record_loss(loss)

    def close(self) -> None:
        """Leaves the run once this site's steps are merged; it then has the run's model."""
        try:
            self._site.leave()
        finally:
            self._site.stop()
            self._close()

    def __exit__(self, kind: object, *error: object) -> None:
        if kind is not None:
            self._site.stop()
        super().__exit__(kind)
