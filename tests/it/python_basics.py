"""The basic calls of the synchronous Python client. This script needs only the standard library.

Usage: python_basics.py TOKEN URL URL, with `src/python` in PYTHONPATH. It writes through the first node and reads
through the second.
"""

import sys

import quorate


def expect_error(kind, call):
    try:
        call()
    except kind:
        return
    raise AssertionError(f"the call did not raise {kind.__name__}")


token, first, second = sys.argv[1:]
writer = quorate.Client(first, token=token)
reader = quorate.Client(second, token=token)

# Two writes with the same context become siblings, which `update` merges.
carts = writer.table("carts", strict=True)
copy = reader.table("carts", strict=True)
carts.put("ann", b"bread")
item = copy.get("ann")
assert item.value == b"bread", item
carts.put("ann", b"milk", context=item.context)
carts.put("ann", b"eggs", context=item.context)
assert sorted(copy.get("ann").values) == [b"eggs", b"milk"]
carts.update("ann", lambda values: b",".join(sorted(values)))
assert [(key, item.value) for key, _, item in copy.scan()] == [(b"ann", b"eggs,milk")]

names = writer.table("names.cas")
names.put("ann", b"17", if_absent=True)
expect_error(quorate.ConditionFailed, lambda: reader.table("names.cas").put("ann", b"18", if_absent=True))

with reader.batch() as batch:
    cart = batch.get(copy, "ann")
    missing = batch.get(copy, "bob")
assert cart.result().value == b"eggs,milk"
assert missing.result().value is None

carts.delete("ann")
assert copy.get("ann").value is None
expect_error(quorate.AccessDenied, lambda: quorate.Client(first, token="0" * 32).table("carts").get("ann"))
print("done")
