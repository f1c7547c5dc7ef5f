"""`Surveyors`, which has the surveyor of each place for the leader, and puts each question to the right place (I19)."""

from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence

from garbagetruck.base.references import Holding
from garbagetruck.cluster.cleanup.references import naming
from garbagetruck.cluster.cleanup.references.child import JobError
from garbagetruck.cluster.cleanup.references.places import Place, PlaceKey, Places
from garbagetruck.cluster.cleanup.references.plans import Plan, describe_rival
from garbagetruck.cluster.cleanup.references.questions import Questions
from garbagetruck.cluster.cleanup.references.surveyor import Context, Surveyor


class Surveyors:
    """Runs on the node's main loop."""

    def __init__(self, places: Places, context: Context, questions: Questions, leads: Callable[[], bool]) -> None:
        self.places = places
        self.counts = context.counts
        self._context = context
        self._questions = questions
        self._leads = leads
        self._by_target: dict[str, Surveyor] = {}

    def find_problem_of_plan(self, place: Place) -> str:
        """Return why the place is not even surveyed, or "" if it has a plan."""
        rival = self._context.machine.surveys_of(place.target).rival
        return place.problem or (rival and describe_rival(rival, place.handler))

    def find_problem_of_survey(self, place: Place) -> str:
        """Return why the place's latest survey has failed, or cannot be acted on. Only the leader knows."""
        surveyor = self._by_target.get(place.target)
        return surveyor.describe_blockage() if surveyor is not None and self._leads() else ""

    def get(self, target: str) -> Surveyor:
        """Return the surveyor of a place that has a plan, and begin one if needed."""
        plan = self.places.plans[target]
        if target not in self._by_target or self._by_target[target].plan != plan:
            self._by_target[target] = Surveyor(plan, self._context)
        return self._by_target[target]

    def find(self, key: PlaceKey) -> Surveyor | None:
        """Return the surveyor if this node leads, and this is the first declaration of a place that has a plan."""
        place = self.places.find_declared(key)
        if not self._leads():
            self._by_target.clear()
            return None
        if place is None or self.find_problem_of_plan(place):
            return None
        first = self.places.plans[place.target].declarations[0]
        return self.get(place.target) if (first.handler, first.name) == key else None

    async def recall(self, targets: Sequence[str]) -> dict[str, Holding]:
        """Do what `References.look_up` does, but raise `JobError`."""
        return await self._answer(targets, self._questions.recall)

    async def ask_rows(self, targets: Sequence[str]) -> dict[str, str]:
        """Do what `References.find_naming_columns` does, but raise `JobError`."""
        return await self._answer(targets, self._questions.ask_rows)

    async def _answer[AnswerT](
        self, targets: Sequence[str], ask: Callable[[Plan, Collection[str]], Awaitable[Mapping[str, AnswerT]]]
    ) -> dict[str, AnswerT]:
        plans: dict[str, Plan] = {}
        paths: dict[str, dict[str, str]] = defaultdict(dict)
        for target in targets:
            if place := self.places.find_around(target):
                if problem := self.find_problem_of_plan(place):
                    raise JobError(problem)
                plans[place.target] = self.places.plans[place.target]
                paths[place.target][target] = naming.to_path(target, place.target)
        answers: dict[str, AnswerT] = {}
        for key, own in paths.items():
            found = await ask(plans[key], set(own.values()))
            answers |= {target: found[path] for target, path in own.items() if path in found}
        return answers
