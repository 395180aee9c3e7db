"""An HTTP client for loopback, and a relay for TCP and UDP that stands for a Service or for a slow network."""

import random
import socket
import threading
import urllib.request
from contextlib import suppress

from launcher import HOST, free_port

HTTP = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def fetch(port, path, method="GET", timeout=5):
    """Returns the body of a successful response, or None."""
    request = urllib.request.Request(f"http://{HOST}:{port}{path}", method=method)
    with suppress(OSError), HTTP.open(request, timeout=timeout) as answer:
        return answer.read().decode()


def _until_closed(work, *arguments):
    def run():
        with suppress(OSError):
            work(*arguments)

    threading.Thread(target=run, daemon=True).start()


class Relay:
    """Passes each new connection to one of the ports that `targets` returns. Answers wait while `answering` is clear.

    `udp_targets` replaces `targets` for UDP.
    """

    def __init__(self, targets, udp_targets=None):
        self.port = free_port()
        self._targets = {socket.SOCK_STREAM: targets, socket.SOCK_DGRAM: udp_targets or targets}
        self.answering = threading.Event()
        self.answering.set()
        self._tcp = socket.create_server((HOST, self.port))
        self._udp = socket.socket(type=socket.SOCK_DGRAM)
        self._udp.bind((HOST, self.port))
        self._flows = {}
        _until_closed(self._accept)
        _until_closed(self._receive)

    def _connect(self, kind):
        if not (targets := self._targets[kind]()):
            raise ConnectionRefusedError
        server = socket.socket(type=kind)
        server.connect((HOST, random.choice(targets)))
        return server

    def _accept(self):
        while True:
            _until_closed(self._stream, self._tcp.accept()[0])

    def _stream(self, client):
        with client, self._connect(socket.SOCK_STREAM) as server:
            _until_closed(self._copy, client, server, lambda: None)
            self._copy(server, client, self.answering.wait)

    def _copy(self, source, sink, wait):
        sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        with suppress(OSError):
            while data := source.recv(65536):
                wait()
                sink.sendall(data)
        sink.shutdown(socket.SHUT_WR)

    def _receive(self):
        while True:
            data, client = self._udp.recvfrom(65536)
            with suppress(OSError):
                if not (server := self._flows.get(client)):
                    server = self._flows[client] = self._connect(socket.SOCK_DGRAM)
                    _until_closed(self._answer, server, client)
                server.send(data)

    def _answer(self, server, client):
        with suppress(OSError):
            while data := server.recv(65536):
                self.answering.wait()
                self._udp.sendto(data, client)
        del self._flows[client]
