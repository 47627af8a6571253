"""Base classes that let clients, files and servers be used in a `with` statement."""

from typing import Self


class CloseOnExit:
    """A context manager that calls close() on exit."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> object:
        raise NotImplementedError


class StartStopContext:
    """A context manager that calls start() on entry and stop() on exit."""

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def start(self) -> None:
        raise NotImplementedError

    def stop(self) -> object:
        raise NotImplementedError
