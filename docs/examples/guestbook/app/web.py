"""Shows the guestbook and accepts new entries."""

from html import escape
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from string import Template
from urllib.parse import parse_qs

from database import transaction

TITLE = "Guestbook"
MAX_BODY = 4096


def page():
    with transaction() as db:
        db.execute("SELECT message, words FROM entries ORDER BY id DESC LIMIT 100")
        entries = [f"<li>{escape(text)} ({words or 'counting'} words)</li>" for text, words in db]

    template = Template(Path("templates/index.html").read_text())
    return template.substitute(title=TITLE, entries="\n".join(entries))


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        body = b"ok" if self.path == "/health" else page().encode()
        self.respond(200, {"Content-Type": "text/html; charset=utf-8"}, body)

    def do_POST(self):
        length = int(self.headers.get("Content-Length", 0))
        if not 0 < length <= MAX_BODY:
            return self.send_error(400, "The message is empty or too long")

        with transaction() as db:
            for message in parse_qs(self.rfile.read(length).decode()).get("message", []):
                db.execute("INSERT INTO entries (message) VALUES (%s)", [message])
        self.respond(303, {"Location": "/"})

    def respond(self, status, headers, body=b""):
        self.send_response(status)
        for name, value in {**headers, "Content-Length": len(body)}.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)


ThreadingHTTPServer(("", 8000), Handler).serve_forever()
