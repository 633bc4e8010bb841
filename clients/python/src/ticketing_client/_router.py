"""Leader tracking and discovery, without I/O."""

from . import _limits as limits
from ._config import Config
from ._errors import ProtocolError
from ._link import DOWN, NEGOTIATING, UP, Link
from ._wire import SLOT_UNKNOWN


class Router:
    """Chooses the link that takes requests. Using one at a time preserves their order."""

    def __init__(self, config: Config) -> None:
        self.is_cluster = config.identity is not None
        # A single server gets a standby connection, so one broken socket does not stop service.
        addresses = config.addresses * (1 if self.is_cluster else 2)
        self._seeds = [Link(address, is_seed=True) for address in addresses]
        self.links = self._seeds.copy()
        self.leader_slot: int | None = None
        # The highest term whose leader was announced.
        self.term = 0
        # The first link to try while the leader is unknown or unreachable.
        self.fallback = self.links[0]
        self._advertised: dict[int, str] = {}

    def route(self) -> Link | None:
        return self.link_of(self.leader_slot) or self._first_up(self.fallback, 0)

    def link_of(self, slot: int | None) -> Link | None:
        """The link that is up and serves `slot`, preferring a seed."""
        for link in self.links:
            if link.serves(slot) and link.state is UP:
                return link
        return None

    def is_refused(self) -> bool:
        return self.links[0].is_refused and all(link.is_refused for link in self.links)

    def problem(self) -> str:
        """Why the leader is unreachable, or "" if no connection is at fault."""
        slot = self.leader_slot
        if not self.route():
            links = sorted(self.links, key=lambda link: not link.is_refused)
            return "; ".join(dict.fromkeys(link.problem for link in links))
        if slot is None or self.link_of(slot):
            return ""
        down = [link for link in self.links if link.state is not UP]
        tried = [link for link in down if link.address == self._advertised.get(slot)]
        tried += [link for link in down if link.serves(slot)]
        if tried:
            return f"the leader, slot {slot}, is unreachable at {tried[0].problem}"
        unknown = f"no known address leads to the leader, slot {slot}: check its `advertise`"
        return "; ".join([unknown, *(link.problem for link in down)])

    def check_slot(self, source: Link, slot: int) -> int | None:
        if slot == SLOT_UNKNOWN:
            return None
        if not self.is_cluster or slot >= (len(source.topology.addresses) or limits.SLOTS_MAX):
            raise ProtocolError(f"invalid leader slot {slot}")
        return slot

    def on_hint(self, source: Link, slot: int | None) -> None:
        """Follow a server's opinion of the leader, unless the client has better information."""
        if (slot is not None and source.term >= self.term) or source.serves(self.leader_slot):
            self.leader_slot = slot

    def on_redirect(self, source: Link) -> None:
        if self.is_cluster and self.route() is source:
            self.fallback = self._first_up(source, 1) or source

    def on_no_leader(self) -> None:
        if not self.link_of(self.leader_slot):
            self.leader_slot = None

    def on_all_down(self) -> None:
        """Servers that lost their state come back with lower terms."""
        self.term = 0
        for link in self.links:
            if link.state is not NEGOTIATING:
                link.topology = link.topology._replace(addresses=())

    def discover(self, now: float) -> None:
        """Keep a link to the advertised address of each slot that no connected seed serves."""
        self._merge_topologies()
        wanted = [
            address
            for slot, address in self._advertised.items()
            if self.link_of(slot) not in self._seeds
        ]
        slots = max(1, *(len(link.topology.addresses) for link in self.links))
        is_complete = bool(self._advertised) and all(map(self.link_of, range(slots)))
        for link in self.links:
            link.is_wanted = not is_complete if link.is_seed else link.address in wanted
        self.links = [it for it in self.links if not (it.is_drained() and it.state is DOWN)]
        # A seed that is still on its first attempt may turn out to serve the slot.
        is_undecided = any(it.state is not UP and not it.cause for it in self._seeds)
        for address in wanted:
            is_full = len(self.links) >= len(self._seeds) + limits.DISCOVERED_LINKS_MAX
            if not is_full and all(link.address != address for link in self.links):
                self.links.append(Link(address, dial_at=now + is_undecided * limits.SEED_GRACE_S))

    def _merge_topologies(self) -> None:
        """Believe the best-informed server about each slot. A replaced node may not know it is."""
        claims = [
            (
                (link.term, link.topology.config_index, link.state is UP),
                address == link.topology.own_address,
                slot,
                address,
            )
            for link in self.links
            for slot, address in enumerate(link.topology.addresses)
            if address
        ]
        self._advertised.update(claim[2:] for claim in sorted(claims))
        for link in self.links:
            own = link.topology.own_address
            link.is_replaced = bool(own) and self._advertised.get(link.slot, own) != own

    def _first_up(self, start: Link, skip: int) -> Link | None:
        links = self.links
        index = links.index(start) + skip if start in links else 0
        for link in links[index:] + links[:index]:
            if link.state is UP:
                return link
        return None
