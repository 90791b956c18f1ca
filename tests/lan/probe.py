"""``python -m tests.lan.probe JSON``: a server and connections to others, to see which bytes get through.

Commands: ``{"to": NAME, "text": TEXT}`` sends a line, over a connection made before or a new one. Events: ``ready``
(``port``), ``got`` (``text``, ``seconds``: since it was sent, by the clock that all processes of a machine share).
"""

from __future__ import annotations

import json
import os
import sys
import time
from collections.abc import AsyncIterator
from typing import Any

import trio


def emit(event: str, **fields: Any) -> None:
    print(json.dumps({"event": event, **fields}), flush=True)


async def commands() -> AsyncIterator[dict[str, Any]]:
    """Yield one JSON document per line of stdin."""
    rest = b""
    async with trio.lowlevel.FdStream(os.dup(sys.stdin.fileno())) as stdin:
        async for data in stdin:
            *lines, rest = (rest + data).split(b"\n")
            for line in lines:
                yield json.loads(line)


async def receive_lines(stream: trio.abc.Stream) -> None:
    rest = b""
    try:
        async for data in stream:
            *lines, rest = (rest + data).split(b"\n")
            for line in lines:
                sent, _, text = line.decode().partition(" ")
                emit("got", text=text, seconds=time.monotonic() - float(sent))
    except trio.BrokenResourceError:
        return


async def deliver(outbox: trio.MemoryReceiveChannel[str], address: str) -> None:
    """Send lines to one peer in order. Wait for a stalled connection, and retry a refused one."""
    stream = None
    async for text in outbox:
        while stream is None:
            try:
                host, _, port = address.rpartition(":")
                stream = await trio.open_tcp_stream(host, int(port))
            except OSError:
                await trio.sleep(0.05)
        await stream.send_all(f"{time.monotonic()} {text}\n".encode())


async def main(options: dict[str, Any]) -> None:
    async with trio.open_nursery() as nursery:
        (listener,) = await trio.open_tcp_listeners(options["port"], host=options["host"])
        nursery.start_soon(trio.serve_listeners, receive_lines, [listener])
        emit("ready", port=listener.socket.getsockname()[1])
        peers = {}
        for name, address in options["peers"].items():
            peers[name], outbox = trio.open_memory_channel[str](100)
            nursery.start_soon(deliver, outbox, address)
        async for command in commands():
            await peers[command["to"]].send(command["text"])
        nursery.cancel_scope.cancel()


if __name__ == "__main__":
    trio.run(main, json.loads(sys.argv[1]))
