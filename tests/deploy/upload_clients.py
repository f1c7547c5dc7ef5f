"""Browsers for the examples `tus_server` and `filepond`. Each object is one upload on the machine n1."""

import http.client
import os
from contextlib import closing

HALF_BYTES = 100_000
BOUNDARY = "a-boundary-of-the-test"


class Upload:
    """What both protocols share. A subclass knows its server, and where that stores an upload."""

    def __init__(self, site):
        self.site, self.content = site, os.urandom(2 * HALF_BYTES)
        self.root = site.folder / "uploads" / self.service
        self.id = self.begin()

    def open_request(self, method, path, headers, length):
        connection = http.client.HTTPConnection("localhost", self.port)
        connection.sock = self.site.connect("n1", self.port)
        connection.putrequest(method, path)
        for name, value in {**headers, "Content-Length": length}.items():
            connection.putheader(name, value)
        connection.endheaders()
        return connection

    def request(self, method, path, headers, body=b""):
        with closing(self.open_request(method, path, headers, len(body))) as connection:
            connection.send(body)
            response = connection.getresponse()
            return response.status, response.headers, response.read()

    def begin_slow_request(self):
        """Announce all the content, and send half of it."""
        self.slow = self.open_request("PATCH", *self.patch(0), len(self.content))
        self.slow.send(self.content[:HALF_BYTES])

    def end_slow_request(self):
        with closing(self.slow):
            self.slow.send(self.content[HALF_BYTES:])
            return self.slow.getresponse().status

    def send(self, start, end=None):
        return self.request("PATCH", *self.patch(start), self.content[start:end])[0]

    def offset(self):
        status, headers, _ = self.request("HEAD", *self.patch(0))
        assert status == 200
        return int(headers["Upload-Offset"])


class Tus(Upload):
    service, port = "tus", 1080

    def begin(self):
        headers = {"Tus-Resumable": "1.0.0", "Upload-Length": len(self.content)}
        status, headers, body = self.request("POST", "/files", headers)
        assert status == 201, body
        return headers["Location"].rpartition("/")[2]

    def patch(self, offset):
        headers = {"Tus-Resumable": "1.0.0", "Upload-Offset": offset, "Content-Type": "application/offset+octet-stream"}
        return f"/files/{self.id}", headers

    def submit(self):
        """Nothing follows the last byte, so this only asks for the upload."""
        return self.request("HEAD", *self.patch(0))[0]

    def cancel(self):
        return self.request("DELETE", *self.patch(0))[0]

    @property
    def resource(self):
        return f"/srv/uploads/tus/{self.id}"

    def files(self):
        return [*self.root.glob(f"{self.id}*")]

    def result(self):
        assert (self.root / f"{self.id}.json").exists()
        return (self.root / self.id).read_bytes()


class FilePond(Upload):
    """An upload in chunks."""

    service, port = "filepond", 8000

    def begin(self):
        return self.begin_with('name="filepond"', b"{}", {"Upload-Length": len(self.content)})

    def begin_with(self, disposition, value, headers):
        status, _, body = self.post_form(disposition, value, headers)
        assert status == 200, body
        return body.decode()

    def post_form(self, disposition, value, headers):
        start = f"--{BOUNDARY}\r\nContent-Disposition: form-data; {disposition}\r\n\r\n"
        form = start.encode() + value + f"\r\n--{BOUNDARY}--\r\n".encode()
        headers |= {"Content-Type": f"multipart/form-data; boundary={BOUNDARY}"}
        return self.request("POST", "/fp/process/", headers, form)

    def patch(self, offset):
        headers = {"Upload-Offset": offset, "Upload-Length": len(self.content), "Upload-Name": "a.bin"}
        return f"/fp/patch/{self.id}", headers | {"Content-Type": "application/offset+octet-stream"}

    def submit(self):
        headers = {"Content-Type": "application/x-www-form-urlencoded"}
        return self.request("POST", "/submit/", headers, f"filepond={self.id}".encode())[0]

    def cancel(self):
        return self.request("DELETE", "/fp/revert/", {"Content-Type": "text/plain"}, self.id.encode())[0]

    @property
    def resource(self):
        return f"/srv/uploads/filepond/pending/{self.id}"

    def files(self):
        return [*self.root.glob(f"pending/{self.id}")]

    def result(self):
        status, _, body = self.request("GET", f"/fp/load/?id={self.id}", {})
        assert status == 200, body
        return body


class WholeFilePond(FilePond):
    """An upload in one request."""

    def begin(self):
        return self.begin_with('name="filepond"; filename="a.bin"', self.content, {})
