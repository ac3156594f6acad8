"""Keeps a large SQLite database busy with transfers between random accounts, until RECORDS/finish exists.

usage: bank.py RECORDS MIB

Each attempt audits the database first. RECORDS/transfers lists what it finds and commits.
"""

import os
import random
import sqlite3
import sys
import time
from contextlib import closing
from pathlib import Path

# One account fills a page.
ACCOUNTS_PER_MIB, PADDING_BYTES = 256, 4000


def transfers_of(number: int, accounts: int) -> list[tuple[int, int]]:
    """The amounts that a transaction adds, and their accounts."""
    rng = random.Random(number)
    return [(sign * amount, rng.randrange(accounts)) for amount in rng.sample(range(1, 100), 4) for sign in (1, -1)]


def audit(database: sqlite3.Connection) -> int:
    """Returns the number of transactions, after checking that the balances are exactly their result."""
    if (verdict := database.execute("pragma integrity_check").fetchall()) != [("ok",)]:
        raise ValueError(verdict)
    count: int = database.execute("select count from progress").fetchone()[0]
    balances = [balance for (balance,) in database.execute("select balance from accounts order by id")]
    for number in range(count):
        for amount, account in transfers_of(number, len(balances)):
            balances[account] -= amount
    if any(balances):
        raise ValueError(f"{sum(map(bool, balances))} balances are wrong after {count} transactions")
    return count


def main(records: Path, accounts: int) -> None:
    attempt = f"{os.environ['HOLDFAST_EPOCH']} {os.environ['HOLDFAST_ATTEMPT']}"
    database = sqlite3.connect("out/bank.db")
    with closing(database), (records / "transfers").open("a", buffering=1) as journal:
        database.execute("pragma synchronous = extra")
        if not database.execute("select * from sqlite_master").fetchall():
            with database:
                database.execute("begin")
                database.execute("create table progress as select 0 as count")
                database.execute("create table accounts (id integer primary key, balance integer, padding blob)")
                rows = ((account, PADDING_BYTES) for account in range(accounts))
                database.executemany("insert into accounts values (?, 0, randomblob(?))", rows)
        database.execute("pragma journal_mode = wal")
        count = audit(database)
        while True:
            journal.write(f"{attempt} {count} {time.time()}\n")
            if (records / "finish").exists():
                return
            with database:
                changes = transfers_of(count, accounts)
                database.executemany("update accounts set balance = balance + ? where id = ?", changes)
                database.execute("update progress set count = ?", [count := count + 1])
            time.sleep(0.02)


if __name__ == "__main__":
    main(Path(sys.argv[1]), int(sys.argv[2]) * ACCOUNTS_PER_MIB)
