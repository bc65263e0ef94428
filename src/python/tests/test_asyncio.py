"""The parts of the asyncio client that the synchronous one lacks. The other files test both clients."""

import asyncio
import inspect
import threading
import uuid
from contextlib import closing

import pytest
from support import DEADLINE, FaultProxy, lose_reply

import quorate
from quorate import _asyncio_runtime, _balancer


@pytest.fixture
def proxy(cluster):
    cluster.recover()
    with closing(FaultProxy(cluster, quorate.AsyncClient)) as proxy:
        yield proxy


@pytest.fixture
def run(proxy):
    """Returns a function that runs a coroutine function with a new `.cas` table behind the proxy."""

    async def main(function):
        async with proxy.db as db, asyncio.timeout(DEADLINE):
            await function(db.table(uuid.uuid4().hex + ".cas"))
        assert asyncio.all_tasks() == {asyncio.current_task()}

    return lambda function: asyncio.run(main(function))


async def cancel_after_request(proxy, coroutine, *, skip=0):
    """Cancels a coroutine once a node has handled its request, and returns the exception."""
    loop = asyncio.get_running_loop()
    has_ended = threading.Event()

    def cancel():
        loop.call_soon_threadsafe(limit.reschedule, 0)
        has_ended.wait(DEADLINE)

    proxy.faults += [proxy.default] * skip + [lose_reply(then=cancel)]
    with pytest.raises(TimeoutError) as caught:
        async with asyncio.timeout(None) as limit:
            await coroutine
    has_ended.set()
    return caught.value


@pytest.mark.parametrize("name", ["Batch", "Client", "Lock", "Record", "Row", "Set", "Table"])
def test_both_clients_have_the_same_methods(name):
    def methods(kind):
        members = inspect.getmembers(kind, lambda it: callable(it))
        return {name: inspect.signature(it).parameters for name, it in members if not name.startswith("_")}

    assert methods(getattr(quorate, name)) == methods(getattr(quorate, f"Async{name}"))


def test_canceled_write_can_be_resolved_or_resumed(proxy, run):
    async def append(values):
        await asyncio.sleep(0)
        return values[0] + b"0"

    async def main(cas):
        undecided = quorate.Indeterminate.find(await cancel_after_request(proxy, cas.add("k")))
        assert (await cas.resolve("k", undecided.write_id)).applied
        undecided = quorate.Indeterminate.find(await cancel_after_request(proxy, cas.update("k", append), skip=1))
        assert await cas.update("k", append, resume=undecided) == (await cas.get("k")).value == b"10"
        assert quorate.Indeterminate.find(await cancel_after_request(proxy, cas.get("k"))) is None

    run(main)


def test_canceled_iteration_continues(proxy, run):
    async def main(cas):
        await cas.put("k", "v")
        keys = cas.keys()
        await cancel_after_request(proxy, anext(keys))
        assert [key async for key in keys] == [b"k"]

    run(main)


def test_canceled_waiter_and_holder_leave_the_queue(proxy, run):
    async def hold(lock, is_held):
        async with lock:
            is_held.set()
            await asyncio.Event().wait()

    async def main(cas):
        holder = asyncio.create_task(hold(cas.lock("k", lease=600), is_held := asyncio.Event()))
        await is_held.wait()
        queue = (await cas.get("k")).value
        await cancel_after_request(proxy, hold(cas.lock("k", lease=600), asyncio.Event()), skip=1)
        assert (await cas.get("k")).value == queue
        # Some frameworks cancel a task again at every `await`.
        while holder.cancel():
            await asyncio.sleep(0)
        async with cas.lock("k"):
            pass

    run(main)


def test_canceled_calls_move_the_client_from_a_hung_node(monkeypatch, cluster, proxy):
    async def main():
        async with quorate.AsyncClient([proxy.url, cluster.urls[0]], token=cluster.token) as db:
            while db._transport.balancer.select().host.url != proxy.url:
                db._transport.balancer._current = None
            await cancel_after_request(proxy, db.table("t").get("k"))
            await db.table("t").get("k")

    monkeypatch.setattr(_balancer, "UNANSWERED_MAX", 0)
    asyncio.run(main())
    assert len(proxy.bodies) == 1


def test_tasks_share_a_bounded_number_of_connections_across_event_loops(monkeypatch, cluster):
    async def main():
        await asyncio.gather(*(db.table("t").get("k") for _ in range(50)))
        assert len(db._transport.balancer.addresses()[0]._idle) == 4

    cluster.recover()
    monkeypatch.setattr(_asyncio_runtime, "ATTEMPTS_MAX", 4)
    db = quorate.AsyncClient(cluster.urls[0], token=cluster.token)
    for _ in range(2):
        asyncio.run(main())
    asyncio.run(db.close())
