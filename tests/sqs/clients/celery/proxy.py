"""A load balancer, because an SQS client knows only one address."""

import itertools
import select
import socket
import socketserver
import threading
from contextlib import contextmanager, suppress


@contextmanager
def round_robin(ports):
    """Passes each connection to the next of `ports` that accepts it. Yields the port that it listens on."""
    turns = itertools.count()

    class Handler(socketserver.BaseRequestHandler):
        def handle(self):
            first = next(turns) % len(ports)
            for port in ports[first:] + ports[:first]:
                with socket.socket() as node:
                    if node.connect_ex(("127.0.0.1", port)) == 0:
                        return relay(self.request, node)

    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Handler) as server:
        server.daemon_threads = True
        threading.Thread(target=server.serve_forever).start()
        try:
            yield server.server_address[1]
        finally:
            server.shutdown()


def relay(client, node):
    """Copies in both directions until one side hangs up."""
    for side in (client, node):
        side.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    with suppress(ConnectionError):
        while True:
            for source in select.select([client, node], [], [])[0]:
                if not (data := source.recv(65536)):
                    return
                (node if source is client else client).sendall(data)
