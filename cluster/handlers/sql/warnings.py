"""Produces the `config check` warnings for SQL statements that are valid, but may not do what their author intended."""

from collections.abc import Iterator, Mapping

from garbagetruck.cluster.handlers.settings import HandlerSettingsError, read_options
from garbagetruck.cluster.handlers.sql import advice, syntax
from garbagetruck.cluster.handlers.sql.options import Catalogue, SqlOptions, Statement, Step


def find_statement_warnings(handler: str, options: Mapping[str, object]) -> Iterator[str]:
    """Yield the warnings about an `sql` handler's statements.

    Yield nothing if the options are invalid, because that is reported as an error elsewhere.
    """
    try:
        catalogue = Catalogue(handler, read_options(handler, options, SqlOptions))
    except HandlerSettingsError:
        return
    for name, statement in catalogue.statements.items():
        key = f"handlers.{handler}.statements.{name}"
        for warning in _find_observe_warnings(statement):
            yield f"{key}: {warning}"
        for step in statement.steps:
            for warning in _find_step_warnings(statement, step):
                yield f"{key}.{step.name}: {warning}"


def _find_observe_warnings(statement: Statement) -> Iterator[str]:
    if statement.observe is None:
        yield (
            "this statement has no `observe`, so a row that its steps fail to delete (because of a NULL token or a "
            "trigger) is reported as gone; add an `observe` query that selects the row"
        )
    elif syntax.selects_only_counts(statement.observe):
        yield f"its `observe` {advice.COUNT_IS_NO_IDENTITY}; {advice.OBSERVE_ONE_ROW}"
    elif statement.batches_max and syntax.selects_only_constants(statement.observe) and not statement.compares_tokens:
        yield f"its `observe` selects a constant, which cannot tell old rows from new ones; {advice.OBSERVE_ONE_ROW}"


def _find_step_warnings(statement: Statement, step: Step) -> Iterator[str]:
    if step.unbatched_limit is not None:
        yield f"this step has a LIMIT, but runs only once; {advice.REPEAT_IT}"
    if syntax.may_mix_up_partitions(step.sql):
        yield (
            "this step uses ctid without tableoid, so it will not run on a table with partitions or children, where it"
            f" would change other rows too; {advice.NAME_ROWS_EXACTLY}"
        )
    later = statement.steps[statement.steps.index(step) + 1 :]
    if step.batches_max is None:
        if syntax.calls_function(step.sql) and any(each.batches_max for each in later):
            yield (
                "this step calls a function in every batch, which is wrong if the function changes rows; "
                f"{advice.RUN_IT_ONCE}"
            )
        return
    limits = syntax.find_limits(step.sql)
    if not limits or min(limits) > step.rows_max:
        yield f"a batch may touch more rows than its rows_max of {step.rows_max}; {advice.LIMIT_THE_BATCH}"
    if syntax.skips_locked_rows(step.sql):
        yield "with SKIP LOCKED, a batch can be empty while rows are left; remove SKIP LOCKED"
    if not step.uses_fencing_token and any(each.uses_fencing_token for each in later):
        yield (
            "this step's batches commit before a later step compares :fencing_token; "
            "compare the token in this step, too"
        )
