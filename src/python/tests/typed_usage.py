"""The types that an application sees. mypy checks this file, and fails if an `ignore` comment is not needed."""

from collections.abc import Iterator
from typing import assert_type

import quorate


def use_client(db: quorate.Client) -> None:
    table = db.table("t")
    assert_type(table.get("k", sort="s"), quorate.Item)
    assert_type(table.range("k"), Iterator[tuple[bytes, quorate.Item]])
    assert_type(table.scan(start="a"), Iterator[tuple[bytes, bytes, quorate.Item]])
    assert_type(table.rows("f", prefix="a"), Iterator[tuple[bytes, list[quorate.Cell]]])
    assert_type([value for value in table.set("k") if value in table.set("other")], list[bytes])
    with table.lock("k") as lock, db.batch() as batch:
        assert_type(lock.token, int)
        assert_type(batch.add(table, "k").result(), int)
    with table.watch(prefix="k") as watch:
        assert_type(next(watch), quorate.Change | quorate.Checkpoint)
    table.put("k", 1)  # type: ignore[arg-type]
    table.record("k").update(unknown=1)  # type: ignore[call-arg]


async def use_async_client(db: quorate.AsyncClient) -> None:
    table = db.table("t")
    assert_type(await table.get("k", sort="s"), quorate.Item)
    assert_type([value async for value in table.set("k")], list[bytes])
    async with table.lock("k") as lock, db.batch() as batch:
        assert_type(lock.token, int)
        assert_type(batch.add(table, "k").result(), int)
    async with table.watch(snapshot=True) as watch:
        assert_type([event async for event in watch], list[quorate.Change | quorate.Checkpoint])
    table.put("k", "v")  # type: ignore[unused-coroutine]
