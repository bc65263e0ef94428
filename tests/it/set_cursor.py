"""Prints all values of a key, as the textbook goes through them:

    python3 set_cursor.py http://127.0.0.1:7480 friends ann [BEARER-TOKEN]
"""

import base64
import json
import sys
import urllib.parse
import urllib.request

door, table, key = sys.argv[1:4]
headers = {"Authorization": "Bearer " + sys.argv[4]} if len(sys.argv) > 4 else {}


class Cursor:
    def __init__(self, value, after):
        self.value = value.encode() if isinstance(value, str) else base64.b64decode(value["base64"])
        self.after = after

    def getValue(self):
        return self.value


def match(key, after):
    """The first value behind a place. An empty page is not the end: removed values may lie there."""
    while after is not None:
        query = {"limit": 1, **after}
        path = "/v1/values/%s/%s?%s" % (table, urllib.parse.quote(key, safe=""), urllib.parse.urlencode(query))
        with urllib.request.urlopen(urllib.request.Request(door + path, headers=headers)) as answer:
            page = json.load(answer)
        after = {"after": page["next"]} if page["next"] else None
        if page["values"]:
            return Cursor(page["values"][0], after)
    return None


def getFirstMatch(key):
    return match(key, {})


def getNextMatch(key, cursor):
    return match(key, cursor.after)


cursor = getFirstMatch(key)
while cursor is not None:
    value = cursor.getValue()
    print(value.decode())
    cursor = getNextMatch(key, cursor)
