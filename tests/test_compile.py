"""`untraced` keeps functions out of compiled graphs."""

import torch

from decent_opt._compile import untraced


def test_many_untraced_functions_run_eagerly_within_the_limit_of_recompilations():
    seen = []

    def note(number):
        def function():
            seen.append((number, torch.compiler.is_compiling()))

        function.__code__ = function.__code__.replace()  # as if it were defined elsewhere
        return untraced(function)

    functions = [note(number) for number in range(2 * torch._dynamo.config.recompile_limit)]

    @torch.compile(backend="eager")
    def step(values):
        for function in functions:
            function()
        return values + 1

    with torch._dynamo.config.patch(fail_on_recompile_limit_hit=True):
        for _ in range(3):
            assert step(torch.zeros(1)) == 1
    assert seen == 3 * [(number, False) for number in range(len(functions))]
