"""Converts the values of simple flags without pydantic.

typer imports pydantic for the first value that it converts, which costs more than a call to the cluster. Texts,
choices and flags with a parser need none of it. All other values, and every wrong choice, still go to typer.
"""

from collections.abc import Callable
from enum import Enum
from typing import Any


def spare_pydantic(parameter: Any) -> None:
    """This uses hooks that typer does not document. A typer without them converts as it always does."""
    has_hooks = hasattr(parameter, "get_runtime_param") and hasattr(parameter, "type_descriptor")
    if has_hooks and "get_runtime_param" not in vars(parameter):
        conversion = _Conversion(parameter.type_descriptor, parameter.get_runtime_param)
        parameter.get_runtime_param = lambda: conversion


class _Conversion:
    def __init__(self, descriptor: Any, typers_own: Callable[[], Any]) -> None:
        self._descriptor = descriptor
        self._typers_own = typers_own

    def coerce(self, value: Any, param: Any, ctx: Any) -> Any:
        kind = self._descriptor.annotation
        parser = self._descriptor.parameter_info.parser
        is_list = param.multiple or param.nargs == -1
        if value is None:
            return () if is_list else None
        if parser is not None:
            if not is_list:
                return parser(value)
        elif kind is str and isinstance(value, str):
            return value
        elif kind == list[str] and isinstance(value, list | tuple):
            return list(value)
        elif isinstance(kind, type) and issubclass(kind, Enum):
            for choice in kind:
                if value in {choice, choice.value}:
                    return choice
        return self._typers_own().coerce(value, param=param, ctx=ctx)
