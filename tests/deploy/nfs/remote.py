"""Runs Python statements in another process, one line of JSON at a time. As a program, this is that process."""

import ast
import json
import select
import subprocess
import sys
import traceback


class RemoteError(Exception):
    """The statements raised. The message is their traceback."""


class Remote:
    def __init__(self, requests, answers):
        self._requests, self._answers = requests, answers

    def __call__(self, source, timeout_s=300):
        """Variables last from call to call. Returns the value of the last statement, if it is an expression."""
        print(json.dumps(source), file=self._requests, flush=True)
        return self.answer(timeout_s)

    def answer(self, timeout_s):
        assert select.select([self._answers], [], [], timeout_s)[0], f"no answer within {timeout_s} s"
        value, error = json.loads(self._answers.readline())
        if error:
            raise RemoteError(error)
        return value


def start(command):
    """`command` runs this file."""
    process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    remote = Remote(process.stdin, process.stdout)
    remote.answer(120)
    return remote


def evaluate(source, variables):
    module = ast.parse(source)
    last = module.body.pop().value if isinstance(module.body[-1], ast.Expr) else ast.Constant(None)
    exec(compile(module, "<test>", "exec"), variables)
    return eval(compile(ast.fix_missing_locations(ast.Expression(last)), "<test>", "eval"), variables)


def serve():
    variables = {"start": start}
    print(json.dumps([None, ""]), flush=True)
    for line in sys.stdin:
        try:
            answer = [evaluate(json.loads(line), variables), ""]
        except Exception:  # noqa: BLE001 - the caller raises it
            answer = [None, traceback.format_exc()]
        print(json.dumps(answer, default=str), flush=True)


if __name__ == "__main__":
    serve()
