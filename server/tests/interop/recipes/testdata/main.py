"""Runs all Python recipes at once, like main.go."""

import itertools
import json
import os
import sys
import threading
import time

import grpc
import recipes
from etcd3.exceptions import ConnectionFailedError
from etcd3.transactions import Put

client = recipes.connect()
transaction, transactions = client.transaction, itertools.count(1)


class Busy(grpc.RpcError):
    def code(self):
        return grpc.StatusCode.RESOURCE_EXHAUSTED

    def details(self):
        return "etcdserver: too many requests"


def lossy(*arguments):
    number = next(transactions)
    if number % 10 == 5:
        raise Busy
    response = transaction(*arguments)
    if number % 10 == 0:
        raise ConnectionFailedError
    return response


def report(*fields):
    os.write(1, json.dumps(fields).encode() + b"\n")


def count(token, _ended):
    value, counter = recipes.retry(lambda: client.get("/app/python/counter"))
    time.sleep(0.05)
    put = Put("/app/python/counter", str(int(value) + 1))
    is_applied = recipes.commit(client, recipes.holds("/app/python/lock", token), put)
    report("counted", int(value) + 1, counter.version, is_applied, token)


def lead(token, ended):
    report("elected", token)
    ended.wait()
    report("ended", token)
    put = Put("/app/python/stale", "")
    report("deposed", recipes.commit(client, recipes.holds("/app/python/leader", token), put))


def follow():
    for values in recipes.follow(client, "/app/config/"):
        report("config", {key.decode(): value.decode() for key, value in values.items()})


def consume(token, _ended):
    guard = recipes.holds("/app/python/consumer", token)
    for job in recipes.consume(client, "/app/python/queue/", guard):
        report("job", job.decode(), token)


def spawn(function, *arguments):
    threading.Thread(target=function, args=arguments, daemon=True).start()


def exit_on(failure):
    sys.excepthook(*failure[:3])
    os._exit(1)


client.transaction, threading.excepthook = lossy, exit_on
for name in "ab":
    spawn(recipes.campaign, client, "/app/python/leader", name, lead)
    spawn(recipes.campaign, client, "/app/python/consumer", name, consume)
    spawn(recipes.campaign, client, "/app/python/lock", name, count)
spawn(follow)
spawn(recipes.register, client, "/app/python/service", "10.0.0.1:80")
for job in itertools.count():
    recipes.enqueue(client, "/app/python/queue/", str(-job), str(job))
    time.sleep(0.05)
