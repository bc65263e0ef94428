"""A cluster of three server processes, a proxy that injects faults, and a blocking view of the asyncio client."""

import asyncio
import functools
import inspect
import itertools
import json
import os
import signal
import socket
import subprocess
import threading
import time
import traceback
from collections import deque
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import urllib3

import quorate

DEADLINE = 30


def wait_for(condition):
    deadline = time.monotonic() + DEADLINE
    while not condition():
        assert time.monotonic() < deadline, "timed out"
        time.sleep(0.01)


def fork(function):
    """Runs a function in a child process. Returns a function that waits for it and asserts its success."""
    if (pid := os.fork()) == 0:
        try:
            signal.alarm(DEADLINE)
            function()
            os._exit(0)
        finally:
            traceback.print_exc()
            os._exit(1)

    def join():
        assert os.waitpid(pid, 0)[1] == 0, "the child failed"

    return join


@functools.cache
def event_loop(pid):
    """Returns the event loop of a process, which runs on a thread of its own."""
    loop = asyncio.new_event_loop()
    threading.Thread(target=loop.run_forever, daemon=True).start()
    return loop


class Bridge:
    """Gives an object of the asyncio API the synchronous one, so that the same tests cover both."""

    WRAPPED = tuple(getattr(quorate, name) for name in quorate.__all__ if name.startswith(("Async", "Listing")))

    def __init__(self, target):
        self.target = target

    def __getattr__(self, name):
        value = getattr(self.target, name)
        return (lambda *args, **options: self._finish(value(*args, **options))) if callable(value) else value

    def __repr__(self):
        return repr(self.target)

    def __reduce__(self):
        return Bridge, (self.target,)

    def __enter__(self):
        return self.__aenter__()

    def __exit__(self, *details):
        return self.__aexit__(*details)

    def __iter__(self):
        return self.__aiter__()

    def __next__(self):
        try:
            return self.__anext__()
        except StopAsyncIteration:
            raise StopIteration from None

    def __contains__(self, value):
        return self.contains(value)

    def _finish(self, value):
        if inspect.iscoroutine(value):
            future = asyncio.run_coroutine_threadsafe(value, event_loop(os.getpid()))
            try:
                return self._finish(future.result())
            finally:
                future.cancel()
        return Bridge(value) if isinstance(value, self.WRAPPED) else value


class Cluster:
    """Three nodes with plain and TLS listeners. They log to the output of the running test."""

    def __init__(self, program, base_port, directory):
        self.program, self.directory, self.processes = program, directory, {}
        self.addresses = [f"127.0.0.1:{base_port + 10 * node}" for node in range(3)]
        self.urls = [f"http://127.0.0.1:{base_port + 80 + node}" for node in range(3)]
        self.tls_urls = [f"https://{address}" for address in self.addresses]
        self.environment = {name: value for name, value in os.environ.items() if not name.startswith("QUORATE_")}

    def create(self):
        for arguments in "ca", "client app", "admin ops":
            self.run(f"cert --dir certs {arguments}")
        for node, address in enumerate(self.addresses):
            self.run(f"cert --dir certs node n{node} --host 127.0.0.1 --host kv.test")
            (self.directory / f"n{node}.toml").write_text(f"""
                name = "n{node}"
                data_dir = "n{node}"
                listen = "{address}"
                shards = 1
                durability = "os"
                tls = {{ certificate = "certs/n{node}.crt", key = "certs/n{node}.key", ca = "certs/ca.crt" }}
                http.listen = "{self.urls[node].removeprefix("http://")}"
                http.data.listen = "{address}"
                http.hosts = ["kv.test"]
                [storage]
                block_cache = "32 MiB"
                item_cache = "64 MiB"
                write_buffers = "64 MiB"
                disk_reserve = "64 MiB"
            """)
        (self.directory / "client.toml").write_text(f"""
            nodes = {self.addresses}
            http = {self.tls_urls}
            certificate = "certs/app.crt"
            key = "certs/app.key"
            ca = "certs/ca.crt"
            timeout = "9s 500ms"
            write_quorum = 2
        """)
        self.environment["QUORATE_PROFILE"] = "client.toml"
        self._start()
        self._wait_until_served("GET", "/healthz", {})
        members = " ".join(f"n{node}={address}" for node, address in enumerate(self.addresses))
        self.run(f"cluster create --admin-dir certs --admin ops --timeout 30s --partitions 16 {members}")
        self.run("access grant app admin table:* --admin ops")
        self.token = self.add_token("app")

    def add_token(self, principal):
        return json.loads(self.run(f"access token add {principal} --admin ops --json"))["token"]

    def spawn(self, line, **options):
        return subprocess.Popen([self.program, *line.split()], cwd=self.directory, env=self.environment, **options)

    def run(self, line, code=0):
        process = self.spawn(line, stdout=subprocess.PIPE)
        output, _ = process.communicate(timeout=DEADLINE)
        assert process.returncode == code, line
        return output

    def node_of(self, client):
        """Returns the node that got the client's last request."""
        return self.urls.index(client._transport.balancer._current.host.url)

    def kill(self, node):
        self.processes[node].kill()
        self.processes.pop(node).wait()

    def suspend(self, node):
        self.processes[node].send_signal(signal.SIGSTOP)
        os.waitpid(self.processes[node].pid, os.WUNTRACED)

    def recover(self):
        """Restarts or resumes all nodes, and waits until each reaches the others."""
        self._start()
        self._wait_until_served("GET", "/readyz", {})
        self._wait_until_served("PUT", "/v1/kv/probe/k?w=3&timeout_ms=250", {"Authorization": f"Bearer {self.token}"})

    def close(self):
        for node in list(self.processes):
            self.kill(node)

    def _start(self):
        for node in range(3):
            if node not in self.processes:
                self.processes[node] = self.spawn(f"server --config n{node}.toml")
            self.processes[node].send_signal(signal.SIGCONT)

    def _wait_until_served(self, method, path, headers):
        def is_served(url):
            try:
                return urllib3.request(method, url + path, headers=headers, retries=False).status == 200
            except urllib3.exceptions.HTTPError:
                return False

        wait_for(lambda: all(map(is_served, self.urls)))


class FaultProxy(ThreadingHTTPServer):
    """A proxy that sends each request to another node. `db` is its client.

    A request takes the next function of `faults`, or else `default`. That gets a function that forwards the request,
    and returns the response, or `None` to close the connection. `rewrite` changes the target of each request.
    """

    def __init__(self, cluster, connect, ip="127.0.0.1", port=0):
        self.address_family = socket.AF_INET6 if ":" in ip else socket.AF_INET
        super().__init__((ip, port), ProxyHandler)
        self.urls, self.bodies, self.faults = itertools.cycle(cluster.urls), [], deque()
        self.attempts = []
        self.default = lambda forward: forward()
        self.rewrite = lambda target: target
        self.url = f"http://localhost:{self.server_port}" if port else f"http://{ip}:{self.server_port}"
        self.db = connect(self.url, token=cluster.token)
        threading.Thread(target=self.serve_forever, args=[0.01]).start()

    def close(self):
        self.shutdown()
        self.server_close()


class ProxyHandler(BaseHTTPRequestHandler):
    def do_GET(self):
        proxy, body = self.server, self.rfile.read(int(self.headers.get("Content-Length", 0)))
        if self.path != "/readyz":
            proxy.bodies.append(body)
            proxy.attempts.append(self.headers.get("Quorate-Attempt"))
        fault = proxy.faults.popleft() if proxy.faults else proxy.default
        url = next(proxy.urls) + proxy.rewrite(self.path)
        response = fault(lambda: urllib3.request(self.command, url, body=body, headers=dict(self.headers)))
        if response is None:
            self.close_connection = True
        else:
            self.send_response_only(response.status)
            for name, value in response.headers.items():
                self.send_header(name, value)
            self.end_headers()
            self.wfile.write(response.data or b"")

    do_PUT = do_POST = do_PATCH = do_DELETE = do_GET


def lose_reply(then=lambda: None):
    """Returns a fault that applies the request, calls `then` and drops the response."""

    def fault(forward):
        forward()
        then()

    return fault


def error_body(code, retryable, **details):
    return {"error": {"code": code, "message": f"injected {code}", "retryable": retryable, **details}}


def respond(status, body, headers=None):
    """Returns a fault that responds without forwarding the request."""
    data = json.dumps(body).encode()
    headers = {"Content-Length": str(len(data)), "Content-Type": "application/json", **(headers or {})}
    return lambda _: urllib3.HTTPResponse(data, headers, status)
