"""Tries redis-py at the address in the argument, with both versions of the protocol."""

import sys

import redis

host, port = sys.argv[1].rsplit(":", 1)

for protocol in (2, 3):
    client = redis.Redis(host, int(port), protocol=protocol, client_name="test", decode_responses=True)
    assert client.ping()
    assert client.set("n", 1) and client.incr("n") == 2 and client.get("n") == "2"
    assert client.exists("n", "absent") == 1 and client.get("absent") is None

    # redis-py sends a whole pipeline before it reads.
    keys = [f"key-{number}" for number in range(5000)]
    with client.pipeline(transaction=False) as pipeline:
        for key in keys:
            pipeline.set(key, key)
        assert all(pipeline.execute())
    assert sorted(client.keys("key-*")) == sorted(keys)
    assert client.delete(*keys) == len(keys)

    try:
        client.pipeline().incr("n").incr("n").execute()
        sys.exit("the transaction was accepted")
    except redis.ResponseError as error:
        assert "transaction=False" in str(error), error
    assert client.get("n") == "2"

print("done, redis-py", redis.__version__)
