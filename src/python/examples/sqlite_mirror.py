"""A mirror of a table in SQLite. See recipes.md#mirror-in-sqlite.

python sqlite_mirror.py PROFILE TABLE FILE
"""

import argparse
import math
import sqlite3
import sys
import time

import quorate

SCHEMA = """
    PRAGMA journal_mode = WAL;
    -- An item has one row per sibling. A row is stale until the current snapshot has delivered its item.
    CREATE TABLE IF NOT EXISTS versions (key BLOB, sort BLOB, value BLOB, expires_at REAL, is_stale INTEGER);
    CREATE INDEX IF NOT EXISTS versions_by_item ON versions (key, sort);
    CREATE INDEX IF NOT EXISTS stale_versions ON versions (is_stale) WHERE is_stale = 1;
    CREATE TABLE IF NOT EXISTS checkpoint (cursor TEXT, in_snapshot INTEGER);
    -- The mirror has the writes that were acknowledged before this Unix time.
    CREATE TABLE IF NOT EXISTS freshness (complete_at REAL);
    -- The feed can deliver an expiry minutes late.
    CREATE VIEW IF NOT EXISTS items AS SELECT key, sort, value FROM versions
        WHERE expires_at IS NULL OR expires_at > (julianday('now') - julianday('1970-01-01')) * 86400;
"""


def apply(sql: sqlite3.Connection, change: quorate.Change) -> None:
    """Replaces the rows of an item. A change has the whole item, so it can be applied twice."""
    expires_at = change.item.expires_at.timestamp() if change.item.expires_at else None
    rows = [(change.key, change.sort, value, expires_at) for value in change.item.values]
    sql.execute("DELETE FROM versions WHERE key = ? AND sort = ?", (change.key, change.sort))
    sql.executemany("INSERT INTO versions VALUES (?, ?, ?, ?, 0)", rows)


def commit(sql: sqlite3.Connection, checkpoint: quorate.Checkpoint) -> None:
    """Commits the changes since the last checkpoint in one transaction with the cursor."""
    if checkpoint.lag < math.inf:
        sql.execute("REPLACE INTO freshness (rowid, complete_at) VALUES (1, ?)", (time.time() - checkpoint.lag,))
    if not checkpoint.snapshot:
        sql.execute("DELETE FROM versions WHERE is_stale = 1")
    sql.execute("DELETE FROM checkpoint")
    sql.execute("INSERT INTO checkpoint VALUES (?, ?)", (checkpoint.cursor, checkpoint.snapshot))
    sql.commit()


def mirror(table: quorate.Table, sql: sqlite3.Connection) -> None:
    """Follows the table for ever, from the stored cursor or else from a snapshot."""
    sql.executescript(SCHEMA)
    while True:
        (cursor,) = sql.execute("SELECT max(cursor) FROM checkpoint").fetchone()
        try:
            with table.watch(cursor=cursor, snapshot=cursor is None) as watch:
                for event in watch:
                    if isinstance(event, quorate.Change):
                        apply(sql, event)
                    else:
                        commit(sql, event)
        except quorate.CursorExpired as error:
            print(f"rebuilding: {error}", file=sys.stderr)
            # A snapshot does not report the items that were deleted in the meantime.
            sql.execute("UPDATE versions SET is_stale = 1")
            sql.execute("DELETE FROM checkpoint")
            sql.commit()
        except quorate.Unavailable as error:
            print(f"retrying: {error}", file=sys.stderr)
            sql.rollback()
            time.sleep(1)


def main() -> None:
    parser = argparse.ArgumentParser(description="Keeps a copy of a table in an SQLite database.")
    parser.add_argument("profile")
    parser.add_argument("table")
    parser.add_argument("file")
    arguments = parser.parse_args()
    with quorate.Client.from_profile(arguments.profile) as db:
        mirror(db.table(arguments.table), sqlite3.connect(arguments.file))


if __name__ == "__main__":
    main()
