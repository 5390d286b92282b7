"""A Testcontainers program. It runs on the manager h1, and its server runs on the worker h2."""

import http.client
import time

import docker
from testcontainers.core.container import DockerContainer
from testcontainers.core.network import Network
from testcontainers.core.wait_strategies import LogMessageWaitStrategy


def eventually(attempt):
    deadline = time.monotonic() + 60
    while True:
        try:
            return attempt()
        except (OSError, AssertionError, http.client.HTTPException):
            if time.monotonic() > deadline:
                raise
            time.sleep(0.1)


def container(command, node, network):
    created = DockerContainer("busybox:latest").with_command(["sh", "-c", command])
    return created.with_env("constraint:node=", node).with_network(network)


def fetch_through_localhost():
    assert web.get_container_host_ip() == "localhost"
    connection = http.client.HTTPConnection("localhost", web.get_exposed_port(80), timeout=30)
    connection.request("GET", "/")
    assert connection.getresponse().read() == b"hello\n"


def fetch_by_alias():
    result = peer.exec("wget -qO- http://web/")
    assert (result.exit_code, result.output) == (0, b"hello\n"), result


with Network() as network:
    web = container("echo ready; exec httpd -f -h /www", "h2", network)
    web.with_exposed_ports(80).with_network_aliases("web")
    web.waiting_for(LogMessageWaitStrategy("ready").with_poll_interval(0.1))
    with web, container("exec sleep 1d", "h1", network) as peer:
        assert docker.from_env().containers.get(web.get_container_id()).attrs["Node"]["Name"] == "h2"
        eventually(fetch_through_localhost)
        eventually(fetch_by_alias)

        # The reaper deletes by label through its socket mount, which must reach all nodes.
        [reaper] = docker.from_env().containers.list(filters={"name": "testcontainers-ryuk"})
        socket = f"unix:///proc/{reaper.attrs['State']['Pid']}/root/var/run/docker.sock"
        session = {"label": "org.testcontainers.session-id"}
        visible = [found.id for found in docker.DockerClient(socket).containers.list(filters=session)]
        assert web.get_container_id() in visible, f"expected the reaper to see the server: {visible}"
