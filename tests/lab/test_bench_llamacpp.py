"""The search for llama.cpp's fastest settings."""

from unittest.mock import Mock

import trio

from dsdplab.bench.llamacpp import Response, fastest


def test_cancellation_stops_the_search_after_the_current_trial():
    scope = trio.CancelScope()

    def answer(prompt, max_tokens):
        trio.from_thread.run_sync(scope.cancel)
        return Response((), 1.0, 1.0, 1.0)

    engine = Mock(answer=Mock(side_effect=answer))

    async def main():
        with scope:
            await trio.to_thread.run_sync(fastest, {"only": engine}, [1], False)

    trio.run(main)
    assert scope.cancelled_caught and engine.answer.call_count == 1
