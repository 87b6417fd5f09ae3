import sys

import redis
from common import run
from redis.backoff import NoBackoff
from redis.cluster import ClusterNode
from redis.retry import Retry

task, options, *addresses = sys.argv[1:]
nodes = [(host, int(port)) for host, port in (address.split(":") for address in addresses)]


def connect():
    settings = {"protocol": 3 if "resp3" in options else 2}
    if "once" in options:
        settings["retry"] = Retry(NoBackoff(), 0)
    if "cluster" in options:
        return redis.RedisCluster(startup_nodes=[ClusterNode(*node) for node in nodes], **settings)
    return redis.Redis(*nodes[0], **settings)


def values():
    assert client.set("{a}", "1") and client.get("{a}") == b"1" and client.incr("{a}", 4) == 5


def pipeline():
    with client.pipeline(transaction=False) as pipe:
        for n in range(100):
            pipe.set("{a}%d" % n, n)
        assert all(pipe.execute())


def transaction():
    with client.pipeline(transaction=True) as pipe:
        pipe.watch("{a}")
        pipe.multi()
        assert pipe.incr("{a}").incr("{a}").execute() == [6, 7]
        pipe.watch("{a}")
        client.set("{a}", "8")
        pipe.multi()
        try:
            pipe.set("{a}", "9").execute()
        except redis.WatchError:
            assert client.get("{a}") == b"8"
            return
    raise AssertionError("WATCH had no effect")


def scan():
    assert set(client.scan_iter("{a}?*", count=7)) == {b"{a}%d" % n for n in range(100)}


def expiry():
    assert client.set("{a}", "1", px=50) and client.pttl("{a}") <= 50
    while client.exists("{a}"):
        pass


def binary():
    every = bytes(range(256))
    assert client.set(every, every) and client.get(every) == every


def errors():
    client.set("{a}", "text")
    try:
        client.incr("{a}")
    except redis.ResponseError as e:
        assert "not an integer" in str(e), e
        return
    raise AssertionError("INCR accepted a text")


client = connect()
run(task, client, [values, pipeline, transaction, scan, expiry, binary, errors])
