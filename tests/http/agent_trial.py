"""Start a real agent as `dsdp launch` does, and print what it sent and where it stored the key, as JSON.

`python -m tests.http.agent_trial AGENT ARGUMENTS...` needs a network namespace of its own, since the ports are fixed.
"""

import json
import os
import stat
import sys
import threading
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from reference_nodes.cli.agents import Connection
from reference_nodes.cli.launch_command import start_agent

NODE, OTHER = "http://127.0.0.1:7180", "http://127.0.0.1:7181"
KEY, MODEL, CONTEXT = "key-of-the-node", "local", 32768


def files_with_key():
    """Return the permissions of each file that has the key, below the parent of the home directory."""
    found = {}
    for path in Path.home().parent.rglob("*"):
        with suppress(OSError):
            if path.is_file() and not path.is_symlink() and KEY.encode() in path.read_bytes():
                found[str(path)] = stat.S_IMODE(path.stat().st_mode)
    return found


def main(agent, *arguments):
    requests, during = [], {}

    class Refuse(BaseHTTPRequestHandler):
        def do_POST(self):
            body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
            fields = json.loads(body) if body.startswith(b"{") else {}
            if fields.get("model") or (self.command == "CONNECT" and "127.0.0.1" in self.path):
                server = f"http://127.0.0.1:{self.server.server_port}"
                requests.append({"server": server, "model": fields.get("model"), "headers": str(self.headers)})
                during.update(files_with_key())
            self.send_response(400)
            self.send_header("Content-Type", "application/json")
            self.end_headers()
            self.wfile.write(b'{"error": {"type": "invalid_request_error", "message": "refused by the mock"}}')

        do_GET = do_HEAD = do_CONNECT = do_POST

        def log_message(self, *_):
            pass

    for address in NODE, OTHER:
        server = ThreadingHTTPServer(("127.0.0.1", int(address.rpartition(":")[2])), Refuse)
        threading.Thread(target=server.serve_forever, daemon=True).start()
    report = os.fdopen(os.dup(1), "w")
    os.dup2(2, 1)
    start_agent(agent, agent, Connection(NODE, KEY, MODEL, CONTEXT, False, Path.home().parent / "launch"), arguments)
    print(json.dumps({"requests": requests, "during": during, "after": files_with_key()}), file=report, flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
