"""The queries of `references`, which `Machine` offers. Nothing here changes the state."""

from collections.abc import Mapping

from garbagetruck.cluster.machine.records import RecordedPlace, SurveyedPlace
from garbagetruck.cluster.machine.state.reader import StateReader


class PlaceQueries(StateReader):
    """The questions about the recorded places."""

    def recorded_places(self) -> tuple[RecordedPlace, ...]:
        """Return the places whose files are held by rows, in the order in which they were recorded."""
        return tuple(self._state.places.rows.values())

    def follow_recorded_places(self) -> Mapping[str, RecordedPlace]:
        """Return the recorded places by target, as a view that stays current until a snapshot replaces the state."""
        return self._state.places.rows

    def find_place_of(self, target: str) -> RecordedPlace | None:
        """Return the nearest recorded place that contains `target`. A place does not contain itself."""
        return self._state.places.find_around(target)

    def find_place_within(self, target: str) -> RecordedPlace | None:
        """Return a recorded place that is `target`, or lies within it."""
        return self._state.places.find_within(target)

    def surveys_of(self, target: str) -> SurveyedPlace:
        return self._state.surveys.get(target) or SurveyedPlace(target)

    def survey_key(self) -> bytes:
        """Return the secret of the cluster's surveys. It is empty until a leader has drawn it."""
        return next((bytes.fromhex(each.key) for each in self._state.survey_keys.rows.values()), b"")
