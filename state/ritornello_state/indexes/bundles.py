"""An index of the `Bundle` records: the messages that Ticks still have to park."""

from ritornello_state.containers.ordered_ints import OrderedInts
from ritornello_state.containers.sharded_dict import ShardedDict
from ritornello_state.records import ID_BITS, Bundle


class Bundles:
    """Bundles in the order of their sessions and messages."""

    def __init__(self) -> None:
        self.by_place: ShardedDict[int, Bundle] = ShardedDict()  # session id << 64 | position
        self._places = OrderedInts()

    def add(self, bundle: Bundle) -> None:
        place = bundle.session_id << ID_BITS | bundle.position
        self._places.add(place)
        self.by_place.put(place, bundle)

    def remove(self, bundle: Bundle) -> None:
        place = bundle.session_id << ID_BITS | bundle.position
        self._places.remove(place)
        self.by_place.pop(place)

    def first_from(self, session_id: int) -> Bundle | None:
        """The first bundle of this session, or else of a later one."""
        place = self._places.first_from(session_id << ID_BITS)
        return None if place is None else self.by_place.get(place)
