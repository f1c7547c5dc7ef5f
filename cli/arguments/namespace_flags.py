"""Gives `namespace set` one flag for each declared setting of a namespace."""

import functools
import inspect
from collections.abc import Callable
from typing import Annotated, Any, NamedTuple, assert_never

import typer

from garbagetruck.base.namespace_settings import SECTIONS, SETTINGS, Setting, Unit
from garbagetruck.cli.arguments.flags import duration_option
from garbagetruck.client import Brake, CleanupSettings, Limits


class GivenSettings(NamedTuple):
    """The values of the settings' flags, as the client's records. A setting whose flag was left out is None."""

    limits: Limits
    cleanup: CleanupSettings
    brake: Brake


def with_setting_flags(function: Callable[..., None]) -> Callable[..., None]:
    """Replace a command's keyword parameter `settings` with one flag for each setting.

    typer reads flags from a function's parameters. The function receives their values together, as `GivenSettings`.
    """
    parameters = []
    for parameter in inspect.signature(function).parameters.values():
        if parameter.name == "settings":
            parameters += [_declare_parameter(each) for each in SETTINGS]
        else:
            parameters.append(parameter)

    @functools.wraps(function)
    def run_with_settings(*arguments: Any, **values: Any) -> None:
        given: dict[str, dict[str, Any]] = {section: {} for section in SECTIONS}
        for each in SETTINGS:
            given[each.section][each.field] = values.pop(_parameter_name(each), None)
        settings = GivenSettings(
            Limits(**given["limits"]), CleanupSettings(**given["cleanup"]), Brake(**given["brake"])
        )
        function(*arguments, settings=settings, **values)

    run_with_settings.__signature__ = inspect.Signature(parameters)  # type: ignore[attr-defined]
    return run_with_settings


def _parameter_name(setting: Setting) -> str:
    """Return the name from which typer derives the setting's flag and its environment variable."""
    return setting.flag.removeprefix("--").replace("-", "_")


def _declare_parameter(setting: Setting) -> inspect.Parameter:
    return inspect.Parameter(
        _parameter_name(setting), inspect.Parameter.KEYWORD_ONLY, default=None, annotation=_declare_option(setting)
    )


def _declare_option(setting: Setting) -> object:
    """Return the annotation that tells typer how to read the setting's value. The cluster checks its bounds."""
    match setting.unit:
        case Unit.COUNT:
            return Annotated[int | None, typer.Option(metavar="N", description=setting.help)]
        case Unit.MILLISECONDS:
            return Annotated[int | None, duration_option(description=setting.help)]
        case Unit.SHARE:
            return Annotated[float | None, typer.Option(description=setting.help)]
        case Unit.SWITCH:
            off = setting.flag.replace("--", "--no-")
            return Annotated[bool | None, typer.Option(f"{setting.flag}/{off}", description=setting.help)]
        case _:
            assert_never(setting.unit)
