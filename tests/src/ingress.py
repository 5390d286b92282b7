"""Servers for the scenarios of the HTTP ingress.

  http NAME  Describes each request in JSON. `/events` is an event stream, `/socket` a WebSocket
             echo, and `/auth` needs the cookie `session=ok`.
  grpc NAME  Serves gRPC's health and reflection services.
"""

import base64
import hashlib
import json
import os
import socket
import sys
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def reply(self, status, headers, body=b""):
        self.send_response(status)
        for header in headers.items():
            self.send_header(*header)
        self.end_headers()
        self.wfile.write(body)

    def echo_frames(self):
        key = self.headers["Sec-WebSocket-Key"] + "258EAFA5-E914-47DA-95CA-C5AB0DC85B11"
        accept = base64.b64encode(hashlib.sha1(key.encode()).digest()).decode()
        self.reply(101, {"Upgrade": "websocket", "Connection": "Upgrade", "Sec-WebSocket-Accept": accept})
        while head := self.rfile.read(6):
            data = bytes(byte ^ head[2 + at % 4] for at, byte in enumerate(self.rfile.read(head[1] & 127)))
            self.wfile.write(bytes([head[0], len(data)]) + data)
        self.close_connection = True

    def do_GET(self):
        if self.path == "/socket":
            return self.echo_frames()
        if self.path == "/events":
            self.reply(200, {"Content-Type": "text/event-stream"}, b"data: first\n\n")
            return time.sleep(60)
        if self.path == "/auth":
            if "session=ok" in self.headers.get("Cookie", ""):
                return self.reply(200, {"X-User": "ann", "Content-Length": 0})
            return self.reply(302, {"Location": "https://login.test/", "Content-Length": 0})
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        headers = {name.lower(): ", ".join(self.headers.get_all(name)) for name in self.headers}
        body = json.dumps({
            "service": sys.argv[2], "task": socket.gethostname(), "version": os.getenv("VERSION"),
            "target": self.requestline.split()[1], "headers": headers,
        }).encode()
        self.reply(200, {"Content-Type": "application/json", "Content-Length": len(body)}, body)

    do_POST = do_OPTIONS = do_GET

    def log_message(self, *_):
        pass


def http(_name):
    ThreadingHTTPServer.request_queue_size = 1024
    ThreadingHTTPServer.server_bind = lambda server: server.socket.bind(server.server_address)
    ThreadingHTTPServer(("", 80), Handler).serve_forever()


def grpc(_name):
    from concurrent.futures import ThreadPoolExecutor

    import grpc as library
    from grpc_health.v1 import health, health_pb2_grpc
    from grpc_reflection.v1alpha import reflection

    server = library.server(ThreadPoolExecutor(8))
    health_pb2_grpc.add_HealthServicer_to_server(health.HealthServicer(), server)
    reflection.enable_server_reflection([health.SERVICE_NAME], server)
    server.add_insecure_port("0.0.0.0:80")
    server.start()
    server.wait_for_termination()


{"http": http, "grpc": grpc}[sys.argv[1]](sys.argv[2])
