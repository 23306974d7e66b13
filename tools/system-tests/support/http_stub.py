"""An HTTP server on the loopback interface that stands in for another service."""

import http.server
import ssl
import threading


class _Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def respond(self):
        status, text = self.server.respond(self, self.rfile.read(int(self.headers["Content-Length"] or 0)))
        self.send_response(status)
        self.send_header("Content-Length", str(len(text.encode())))
        self.end_headers()
        self.wfile.write(text.encode())

    do_DELETE = do_GET = do_POST = do_PUT = respond

    def log_message(self, *_):
        pass


class HttpStub:
    """Serves while it is used as a context manager, with HTTPS if it has a PEM keystore.

    `respond(request, body)` returns the status and the text of a response.
    """

    def __init__(self, respond, keystore=None, tls_version_max=ssl.TLSVersion.TLSv1_3):
        self.server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), _Handler)
        self.server.respond = respond
        self.port = self.server.server_port
        self.url = f"{'https' if keystore else 'http'}://127.0.0.1:{self.port}"
        if keystore:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.maximum_version = tls_version_max
            context.load_cert_chain(keystore)
            self.server.socket = context.wrap_socket(self.server.socket, server_side=True)

    def __enter__(self):
        threading.Thread(target=self.server.serve_forever, daemon=True).start()
        return self

    def __exit__(self, *_):
        self.server.shutdown()
        self.server.server_close()
