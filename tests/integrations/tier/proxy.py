"""An HTTP proxy on loopback that makes MinIO appear slow or full."""

import contextlib
import http.client
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

FULL = b"<Error><Code>XMinioStorageFull</Code><Message>The bucket has no free space.</Message></Error>"


class Proxy(ThreadingHTTPServer):
    def __init__(self, store_port: int) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.store_port, self.endpoint = store_port, f"http://127.0.0.1:{self.server_port}"
        self.delay_s, self.is_full = 0.0, False
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def __exit__(self, *_: object) -> None:
        self.shutdown()
        self.server_close()


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    server: Proxy

    def handle(self) -> None:
        # Brokers close connections when they time out or are killed.
        with contextlib.suppress(ConnectionError):
            super().handle()

    def forward(self) -> None:
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        time.sleep(self.server.delay_s)
        if self.server.is_full and self.command == "PUT":
            status, headers, body = 507, [("Content-Length", str(len(FULL)))], FULL
        else:
            with contextlib.closing(http.client.HTTPConnection("127.0.0.1", self.server.store_port)) as store:
                # The Host header is signed, so it is forwarded unchanged.
                store.request(self.command, self.path, body, dict(self.headers))
                response = store.getresponse()
                status, headers, body = response.status, response.getheaders(), response.read()
            if response.chunked:
                headers = [header for header in headers if header[0].lower() != "transfer-encoding"] + [("Content-Length", str(len(body)))]
        self.send_response_only(status)
        for name, value in headers:
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)

    do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = forward
