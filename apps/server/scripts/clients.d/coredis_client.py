import asyncio
import sys

import coredis

task, options, *addresses = sys.argv[1:]
nodes = [{"host": host, "port": int(port)} for host, port in (address.split(":") for address in addresses)]


def connect():
    settings = {}
    if "once" in options:
        settings["retry_policy"] = coredis.retry.NoRetryPolicy()
    if "cluster" in options:
        return coredis.RedisCluster(startup_nodes=nodes, **settings)
    return coredis.Redis(**nodes[0], **settings)


async def values(client):
    assert await client.set("{a}", "1") and await client.get("{a}") == b"1"
    assert await client.incrby("{a}", 4) == 5


async def pipeline(client):
    async with client.pipeline(transaction=False) as pipe:
        for n in range(100):
            pipe.set("{a}%d" % n, n)
    assert all(pipe.results)


async def transaction(client):
    async with client.pipeline() as pipe, pipe.watch("{a}"):
        pipe.incr("{a}")
        pipe.incr("{a}")
    assert pipe.results == (6, 7)
    try:
        async with client.pipeline() as pipe, pipe.watch("{a}"):
            await client.set("{a}", "8")
            pipe.set("{a}", "9")
    except coredis.exceptions.WatchError:
        assert await client.get("{a}") == b"8"
        return
    raise AssertionError("WATCH had no effect")


async def scan(client):
    assert {key async for key in client.scan_iter("{a}?*", count=7)} == {b"{a}%d" % n for n in range(100)}


async def expiry(client):
    assert await client.set("{a}", "1", px=50) and await client.pttl("{a}") <= 50
    while await client.exists(["{a}"]):
        pass


async def binary(client):
    every = bytes(range(256))
    assert await client.set(every, every) and await client.get(every) == every


async def errors(client):
    await client.set("{a}", "text")
    try:
        await client.incr("{a}")
    except coredis.exceptions.ResponseError as e:
        assert "not an integer" in str(e), e
        return
    raise AssertionError("INCR accepted a text")


async def main():
    async with connect() as client:
        if task == "basics":
            for check in values, pipeline, transaction, scan, expiry, binary, errors:
                try:
                    await check(client)
                except Exception as e:
                    print(f"{check.__name__}: {type(e).__name__}: {e}")
        while task == "count":
            try:
                print(await client.incr("n"), flush=True)
            except Exception as e:
                print(f"{type(e).__name__}: {e}", flush=True)
                await asyncio.sleep(0.05)


asyncio.run(main())
