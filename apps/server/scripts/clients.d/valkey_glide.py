import sys

from common import run
from glide_sync import (Batch, ClusterBatch, ClusterScanCursor, ExpirySet, ExpiryType, GlideClient,
                        GlideClientConfiguration, GlideClusterClient, GlideClusterClientConfiguration, NodeAddress,
                        Logger, LogLevel, ProtocolVersion, RequestError)

task, options, *addresses = sys.argv[1:]
is_cluster = "cluster" in options


def connect():
    nodes = [NodeAddress(host, int(port)) for host, port in (address.split(":") for address in addresses)]
    settings = {"protocol": ProtocolVersion.RESP3 if "resp3" in options else ProtocolVersion.RESP2}
    if "once" in options:
        settings["request_timeout"] = 5000
    if is_cluster:
        return GlideClusterClient.create(GlideClusterClientConfiguration(nodes, **settings))
    return GlideClient.create(GlideClientConfiguration(nodes, **settings))


def batch(is_atomic):
    return (ClusterBatch if is_cluster else Batch)(is_atomic)


def values():
    assert client.set("{a}", "1") == "OK" and client.get("{a}") == b"1" and client.incrby("{a}", 4) == 5


def pipeline():
    pipe = batch(is_atomic=False)
    for n in range(100):
        pipe.set("{a}%d" % n, str(n))
    assert client.exec(pipe, raise_on_error=True) == ["OK"] * 100


def transaction():
    client.watch(["{a}"])
    assert client.exec(batch(is_atomic=True).incr("{a}").incr("{a}"), raise_on_error=True) == [6, 7]
    client.watch(["{a}"])
    client.set("{a}", "8")
    assert client.exec(batch(is_atomic=True).set("{a}", "9"), raise_on_error=True) is None
    assert client.get("{a}") == b"8"


def scan():
    found, cursor = set(), ClusterScanCursor() if is_cluster else b"0"
    while True:
        cursor, keys = client.scan(cursor, match="{a}?*", count=7)
        found.update(keys)
        if cursor.is_finished() if is_cluster else cursor == b"0":
            break
    assert found == {b"{a}%d" % n for n in range(100)}


def expiry():
    client.set("{a}", "1", expiry=ExpirySet(ExpiryType.MILLSEC, 50))
    assert client.pttl("{a}") <= 50
    while client.exists(["{a}"]):
        pass


def binary():
    every = bytes(range(256))
    assert client.set(every, every) == "OK" and client.get(every) == every


def errors():
    client.set("{a}", "text")
    try:
        client.incr("{a}")
    except RequestError as e:
        assert "not an integer" in str(e), e
        return
    raise AssertionError("INCR accepted a text")


Logger.set_logger_config(LogLevel.OFF)
client = connect()
run(task, client, [values, pipeline, transaction, scan, expiry, binary, errors])
