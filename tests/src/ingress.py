"""Servers and clients for the scenarios of the HTTP ingress.

  http NAME               Describes each request in JSON, and rejects PUT. `/events` is an event
                          stream, `/socket` a WebSocket echo, and `/auth` needs the cookie `session=ok`.
  grpc NAME               Serves gRPC's health and reflection services.
  websocket IP HOST       Exchanges messages until the file in $UNTIL exists.
  upload IP HOST SECONDS  Sends one slow request.
  mistakes IP HOST        Checks the responses to rejected uploads, and those of a sloppy server.
  attack IP HOST          Sends malformed, slow and excessive requests, and checks the responses.
"""

import base64
import hashlib
import json
import os
import socket
import ssl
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

    def read_body(self):
        if self.headers["Transfer-Encoding"] != "chunked":
            return len(self.rfile.read(int(self.headers.get("Content-Length", 0))))
        total = 0
        while size := int(self.rfile.readline(), 16):
            total += len(self.rfile.read(size + 2)) - 2
        self.rfile.readline()
        return total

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
        if self.path == "/sloppy":
            cookies = b"Set-Cookie: a=b\r\n" * 150
            return self.wfile.write(b"HTTP/1.1 200 OK\r\nA : 1\r\n" + cookies + b"Content-Length: 0\r\n" * 2 + b"\r\n")
        headers = {name.lower(): ", ".join(self.headers.get_all(name)) for name in self.headers}
        body = json.dumps({
            "service": sys.argv[2], "task": socket.gethostname(), "version": os.getenv("VERSION"),
            "target": self.requestline.split()[1], "headers": headers, "received": self.read_body(),
        }).encode()
        self.reply(200, {"Content-Type": "application/json", "Content-Length": len(body)}, body)

    do_POST = do_OPTIONS = do_GET

    def do_PUT(self):
        self.reply(413, {"Content-Length": 0, "Connection": "close"})

    def handle_expect_100(self):
        return self.command == "PUT" or super().handle_expect_100()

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


def connect(ip, host, protocol="http/1.1"):
    context = ssl._create_unverified_context()
    context.set_alpn_protocols([protocol])
    return context.wrap_socket(socket.create_connection((ip, 443), 30), server_hostname=host)


def receive(stream, end):
    data = b""
    while end not in data and (part := stream.recv(65536)):
        data += part
    return data


def websocket(ip, host):
    stream = connect(ip, host)
    stream.sendall(
        f"GET /socket HTTP/1.1\r\nHost: {host}\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n"
        "Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\nSec-WebSocket-Version: 13\r\n\r\n".encode())
    assert b"s3pPLMBiTxaQ9kYGzzhZRbK+xOo=" in receive(stream, b"\r\n\r\n")
    print("open", flush=True)
    is_last = False
    while not is_last:
        is_last = os.path.exists(os.environ["UNTIL"])
        stream.sendall(b"\x81\x84\0\0\0\0ping")
        assert receive(stream, b"ping") == b"\x81\x04ping"
        time.sleep(0.05)
    print("complete")


def upload(ip, host, seconds):
    stream, seconds = connect(ip, host), int(seconds)
    stream.sendall(f"POST / HTTP/1.1\r\nHost: {host}\r\nContent-Length: {seconds * 1000}\r\n\r\n".encode())
    for _ in range(seconds):
        stream.sendall(b"x" * 1000)
        time.sleep(1)
    assert f'"received": {seconds * 1000}'.encode() in receive(stream, b"received")
    print("complete")


def mistakes(ip, host):
    def status(head, body=b""):
        stream = connect(ip, host)
        stream.sendall(head.replace("HOST", host).encode() + b"\r\n\r\n" + body)
        return int(receive(stream, b"\r\n").split()[1])

    large = b"x" * 8000000
    for _ in range(5):
        assert status("PUT / HTTP/1.1\r\nHost: HOST\r\nContent-Length: 8000000", large) == 413
        assert status("PUT / HTTP/1.1\r\nHost: other.test\r\nContent-Length: 8000000", large) == 404
    for method, expected in [("PUT", 413), ("POST", 100)]:
        assert status(method + " / HTTP/1.1\r\nHost: HOST\r\nContent-Length: 1\r\nExpect: 100-continue") == expected
    assert status("GET /sloppy HTTP/1.1\r\nHost: HOST") == 200


def attack(ip, host):
    def response(request):
        stream = connect(ip, host)
        stream.sendall(request.replace("HOST", host).encode())
        return receive(stream, b"never")

    start = "POST / HTTP/1.1\r\nHost: HOST\r\nConnection: close\r\n"
    for status, request in [
        (400, start + "Content-Length: 1\r\nContent-Length: 2\r\n\r\nab"),
        (400, start + "Transfer-Encoding : chunked\r\n\r\n0\r\n\r\n"),
        (400, start + "Transfer-Encoding: chunked, identity\r\n\r\n0\r\n\r\n"),
        (400, start + "Host: other.test\r\n\r\n"),
        (431, start + "X: " + "x" * 65500),
    ]:
        assert response(request).startswith(b"HTTP/1.1 %d" % status), (status, request[:150])
    both = response(start + "Content-Length: 30\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\nGET /x HTTP/1.1\r\n\r\n")
    assert both.count(b"HTTP/1.1 ") == 1 and b'"content-length"' not in both, both

    slow = [connect(ip, host) for _ in range(200)]
    for stream in slow:
        stream.sendall(b"GET / HTTP/1.1\r\n")

    def frame(kind, flags, number, data):
        return len(data).to_bytes(3, "big") + bytes([kind, flags]) + number.to_bytes(4, "big") + data

    head = b"\x82\x87\x84\x01" + bytes([len(host)]) + host.encode()
    resets = (frame(1, 5, number, head) + frame(3, 0, number, b"\0\0\0\x08") for number in range(1, 200001, 2))
    continuations = [frame(1, 0, 1, head)] + [frame(9, 0, 1, b"\0\x01a\x01b" * 100)] * 20000
    for frames in (resets, continuations):
        stream = connect(ip, host, "h2")
        try:
            stream.sendall(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + frame(4, 0, 0, b"") + b"".join(frames))
            receive(stream, b"never")
        except (ConnectionError, ssl.SSLError):
            pass
    for stream in slow:
        try:
            assert b" 200 " not in receive(stream, b"never")
        except (ConnectionError, ssl.SSLError):
            pass


COMMANDS = (http, grpc, websocket, upload, mistakes, attack)
{command.__name__: command for command in COMMANDS}[sys.argv[1]](*sys.argv[2:])
