"""Says things to the user, each time or only once."""

from __future__ import annotations

from collections.abc import Callable, Collection, Hashable, Iterable

from ray_gossip.events.notice_codes import NoticeCode, is_silenced, with_code
from ray_gossip.events.records import Notice


class Notifier:
    """Creates notices, and remembers which it has given. It silences none, because the run's log must get all.

    Args:
        send: gets each notice. Default: the notices are kept for `take`.
    """

    def __init__(self, send: Callable[[Notice], object] | None = None) -> None:
        self._kept: list[Notice] = []
        self._send = send or self._kept.append
        self._given: set[tuple[NoticeCode, Hashable]] = set()

    def say(self, code: NoticeCode, text: str, *, dropped_s: float | None = None) -> None:
        self._send(Notice.create(text, code=code, dropped_s=dropped_s))

    def say_once(self, code: NoticeCode, text: str, *, about: Hashable = None) -> None:
        """Gives only the first notice with this code, whatever the text of later ones.

        Args:
            about: a subject that gets a notice of its own, such as a peer's index or a metric's name.
        """
        if (code, about) not in self._given:
            self._given.add((code, about))
            self.say(code, text)

    def take(self) -> list[Notice]:
        """Returns the notices that were kept since the previous call."""
        return [self._kept.pop(0) for _ in range(len(self._kept))]


def lines_to_print(notices: Iterable[Notice], silence: Collection[str]) -> list[str]:
    """Returns the line of each notice that the config key `silence` does not hide."""
    return [with_code(each.full_code, each.text) for each in notices if not is_silenced(each.full_code, silence)]
