"""A priority queue of calls."""

from heapq import heapify, heappop, heappush

from ._limits import NEVER

# How many more outdated entries than live ones a heap may keep.
_SLACK = 256


class Heap:
    """Call ids, lowest rank first. Every operation takes amortized logarithmic time."""

    def __init__(self) -> None:
        self._ranks: dict[int, float] = {}
        # An entry that disagrees with `_ranks` is outdated.
        self._entries: list[tuple[float, int]] = []

    def __len__(self) -> int:
        return len(self._ranks)

    def push(self, call_id: int, rank: float) -> None:
        """Add a call, or lower its rank. A higher rank is ignored."""
        if rank < self._ranks.get(call_id, NEVER):
            self._ranks[call_id] = rank
            heappush(self._entries, (rank, call_id))
            if len(self._entries) > 2 * len(self._ranks) + _SLACK:
                self._compact()

    def discard(self, call_id: int) -> None:
        self._ranks.pop(call_id, None)

    def lowest_rank(self) -> float:
        while self._entries:
            rank, call_id = self._entries[0]
            if self._ranks.get(call_id) == rank:
                return rank
            heappop(self._entries)
        return NEVER

    def pop(self) -> int:
        while True:
            rank, call_id = heappop(self._entries)
            if self._ranks.get(call_id) == rank:
                del self._ranks[call_id]
                return call_id

    def _compact(self) -> None:
        entries = [(rank, call_id) for call_id, rank in self._ranks.items()]
        heapify(entries)
        self._entries = entries
