"""Converts the values of simple flags without importing pydantic.

typer imports pydantic when it converts its first value, and that import takes longer than a call to the cluster.
Strings, enum choices and flags with their own parser do not need pydantic. typer still converts all other values, and
reports invalid choices.
"""

from collections.abc import Callable
from enum import Enum
from typing import Any


def bypass_pydantic(parameter: Any) -> None:
    """Make a typer parameter convert simple values without importing pydantic.

    This relies on undocumented hooks of typer, which is why typer has a ceiling.
    """
    if "get_runtime_param" not in vars(parameter):
        conversion = _Conversion(parameter.type_descriptor, parameter.get_runtime_param)
        parameter.get_runtime_param = lambda: conversion


class _Conversion:
    """A replacement for typer's converter. It handles simple values itself, and passes all others to typer."""

    def __init__(self, descriptor: Any, get_typer_converter: Callable[[], Any]) -> None:
        self._descriptor = descriptor
        self._get_typer_converter = get_typer_converter

    def coerce(self, value: Any, param: Any, ctx: Any) -> Any:
        kind = self._descriptor.annotation
        parser = self._descriptor.parameter_info.parser
        is_list = param.multiple or param.nargs == -1
        if value is None:
            return None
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
        return self._get_typer_converter().coerce(value, param=param, ctx=ctx)
