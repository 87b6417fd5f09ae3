"""Addresses, waits and the first start of a cluster, for the scripts in this directory."""

import socket
import subprocess
import sys
import time


def free_address():
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return "127.0.0.1:%d" % probe.getsockname()[1]


def wait(seconds, condition):
    """Returns the condition's first result that is true, or `None` if there is none in time."""
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        if found := condition():
            return found
        time.sleep(0.02)
    return None


def until(what, condition):
    return wait(60, condition) or sys.exit(f"timed out: {what}")


def ask(address, words, timeout):
    """Sends a command and returns the response, or an empty string if there is none in time."""
    host, port = address.split(":")
    try:
        with socket.create_connection((host, int(port)), timeout) as stream:
            stream.sendall(" ".join(words).encode() + b"\r\n")
            return stream.recv(4096).decode()
    except OSError:
        return ""


def init(server, nodes):
    """Forms a cluster of started nodes, with the tool next to the program `server`."""
    def is_listening(node):
        host, port = node.peer.split(":")
        with socket.socket() as probe:
            return probe.connect_ex((host, int(port))) == 0

    until("the peer ports", lambda: all(map(is_listening, nodes)))
    command = [server.with_name("raft-rocks-ctl"), "init", "--node", nodes[0].peer]
    subprocess.run(command, check=True, stdout=sys.stderr)

    voters = f"voters\r\n$1\r\n{len(nodes)}"
    until("the voters", lambda: all(voters in node.ask("RAFTSTATS") for node in nodes))
