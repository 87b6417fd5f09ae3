import time


def run(task, client, checks):
    """Carries out a task of apps/server/scripts/clients."""
    if task == "basics":
        for check in checks:
            try:
                check()
            except Exception as e:
                print(f"{check.__name__}: {type(e).__name__}: {e}")
    while task == "count":
        try:
            print(client.incr("n"), flush=True)
        except Exception as e:
            print(f"{type(e).__name__}: {e}", flush=True)
            time.sleep(0.05)
