"""Workers on threads that stay alive between the calls of a test."""

from __future__ import annotations

from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from queue import SimpleQueue

from localsgd import run_threads

PATIENCE_S = 60


class Lost(Exception):
    """Ends a worker."""


class LiveJob:
    """Each worker makes an object with ``make(comm)``, and then waits for calls."""

    def __init__(self, hosts, make, *, fault_tolerant=False):
        size = sum(map(int, hosts.split("+")))
        self._queues = [SimpleQueue() for _ in range(size)]
        queues, self._thread = list(self._queues), ThreadPoolExecutor(1)

        def serve(comm):
            queue, made = queues[comm.rank], None
            while call := queue.get():
                function, result = call
                try:
                    made = made or make(comm)
                    result.set_result(function(made))
                except BaseException as error:
                    result.set_exception(error)
                    raise

        options = {"hosts": hosts, "fault_tolerant": fault_tolerant, "deadline_s": PATIENCE_S / 2}
        self._ended = self._thread.submit(run_threads, size, serve, **options)

    def call(self, function):
        """The results of ``function`` on the objects of all workers, in the order of ranks."""
        results = [self._send(queue, function) for queue in self._queues]
        errors = [error for result in results if (error := result.exception(PATIENCE_S))]
        for error in sorted(errors, key=lambda error: type(error).__name__ == "RankFailure"):
            raise error
        return [result.result() for result in results]

    def lose(self, rank):
        """Ends a worker with an error; the others notice it in their next collective."""

        def fail(made):
            raise Lost

        self._send(self._queues.pop(rank), fail).exception(PATIENCE_S)

    def dismiss(self, rank):
        """Ends a worker without an error."""
        self._queues.pop(rank).put(None)

    def close(self):
        for queue in self._queues:
            queue.put(None)
        # ``call`` has raised the errors.
        with suppress(Exception):
            self._ended.result(PATIENCE_S)
        self._thread.shutdown(wait=False)

    @staticmethod
    def _send(queue, function):
        queue.put((function, result := Future()))
        return result


class Twins:
    """Two jobs that get the same calls; ``same(results, results)`` compares what they return."""

    def __init__(self, first, second, same):
        self._jobs, self._same = (first, second), same

    def call(self, function):
        found, wanted = (job.call(function) for job in self._jobs)
        self._same(found, wanted)
        return found

    def lose(self, rank):
        for job in self._jobs:
            job.lose(rank)

    def close(self):
        for job in self._jobs:
            job.close()
