"""Exercises the lifecycle of a service with the Docker SDK for Python."""
import datetime, sys, time, docker
from docker.types import ConfigReference, EndpointSpec, Healthcheck, Mount, Resources, RestartPolicy, SecretReference, ServiceMode, UpdateConfig

client = docker.DockerClient(base_url=sys.argv[1], version="auto")

def until(what, holds):
    for _ in range(600):
        if holds():
            return
        time.sleep(0.1)
    sys.exit("timed out waiting for " + what)

def running(service):
    return [task for task in service.tasks({"desired-state": "running"}) if task["Status"]["State"] == "running"]

begun = time.time()
assert client.swarm.attrs["ID"] and client.swarm.version >= 0
assert client.info()["Swarm"]["LocalNodeState"] == "active"
assert len(client.nodes.list(filters={"role": "manager"})) == 1
secret = client.secrets.create(name="key", data=b"the-key\n")
config = client.configs.create(name="conf", data=b"some-config\n")
net = client.networks.create("back", driver="overlay", attachable=True)
service = client.services.create(
    "busybox:latest", ["sh", "-c", "cat /run/secrets/key /conf; sleep 1d"], name="web", labels={"tier": "front"}, env=["A=1"],
    mode=ServiceMode("replicated", 2), networks=[net.id], mounts=[Mount("/data", "data")], stop_grace_period=1000000000,
    endpoint_spec=EndpointSpec(ports={8080: 80}), resources=Resources(cpu_limit=500000000, mem_limit=64 << 20),
    restart_policy=RestartPolicy("on-failure", 1, 3), update_config=UpdateConfig(parallelism=2, order="start-first", monitor=1000000000),
    healthcheck=Healthcheck(test=["CMD", "true"], interval=1000000000),
    secrets=[SecretReference(secret.id, "key")], configs=[ConfigReference(config.id, "conf", filename="/conf")])
until("two tasks", lambda: len(running(service)) == 2)
until("the logs of both tasks", lambda: b"".join(service.logs(stdout=True)).count(b"the-key\nsome-config\n") == 2)
assert [found.name for found in client.services.list(filters={"label": "tier=front"})] == ["web"]
assert service.scale(3)
until("three tasks", lambda: len(running(service)) == 3)
service.reload()
service.update(env=["A=2"], fetch_current_spec=True)
until("the update to complete", lambda: service.reload() or service.attrs.get("UpdateStatus", {}).get("State") == "completed")
service.reload()
assert service.force_update()
node = client.nodes.list()[0]
spec = node.attrs["Spec"]
spec["Labels"] = {"zone": "a"}
assert node.update(spec)
assert client.nodes.list()[0].reload() is None
until("a service update event", lambda: any(
    event["Type"] == "service" and event["Action"] == "update"
    for event in client.events(since=int(begun) - 1, until=int(time.time()) + 1, decode=True)))
try:
    client.services.create("busybox:latest", name="web")
    sys.exit("a duplicate name was accepted")
except docker.errors.APIError as error:
    assert error.status_code == 409, error
service.remove()

# Older versions of the package have no job type, but pass a raw dictionary through.
job = client.services.create("busybox:latest", ["true"], name="job", mode={"ReplicatedJob": {"TotalCompletions": 3, "MaxConcurrent": 2}})
until("the job to finish", lambda: [task["Status"]["State"] for task in job.tasks()] == ["complete"] * 3)
job.remove()
until("all services to be removed", lambda: client.services.list() == [])

def swarm(**changes):
    """Applies a change and returns the resulting settings."""
    client.swarm.reload()
    assert client.swarm.update(**changes)
    client.swarm.reload()
    return client.swarm.attrs

assert swarm(autolock_managers=True)["Spec"]["EncryptionConfig"]["AutoLockManagers"]
key = client.swarm.get_unlock_key()["UnlockKey"]
assert key.startswith("SWMKEY-1-")
swarm(autolock_managers=True, rotate_manager_unlock_key=True)
assert client.swarm.get_unlock_key()["UnlockKey"] not in ("", key)
assert not swarm(autolock_managers=False)["Spec"]["EncryptionConfig"]["AutoLockManagers"]
root = client.swarm.attrs["TLSInfo"]["TrustRoot"]
swarm(ca_force_rotate=client.swarm.attrs["Spec"]["CAConfig"].get("ForceRotate", 0) + 1)
until("the CA rotation", lambda: client.swarm.reload() or not client.swarm.attrs["RootRotationInProgress"])
assert client.swarm.attrs["TLSInfo"]["TrustRoot"] != root
for thing in (secret, config):
    thing.remove()
until("the network's removal", lambda: net.remove() is None)
print("docker", docker.__version__, "passed all checks")
