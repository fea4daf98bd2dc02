"""Does the same as backlog/main.go."""

from concurrent.futures import ThreadPoolExecutor

import recipes

JOBS, JOB = 200, "x" * 50_000

client = recipes.connect()
with ThreadPoolExecutor(JOBS) as pool:
    list(pool.map(lambda it: recipes.enqueue(client, "/app/queue/", str(it), JOB), range(JOBS)))
print("stored", flush=True)
input()
for job in recipes.consume(client, "/app/queue/", []):
    assert job.decode() == JOB
