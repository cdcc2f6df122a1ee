"""Repeats a statement on a new database, and prints its rate. databases.rs runs this."""

import os
import sqlite3
import sys
import time

journal, statement, seconds, path = sys.argv[1:]
database = sqlite3.connect(path, isolation_level=None)
if database.execute(f"pragma journal_mode = {journal}").fetchall() != [(journal,)]:
    sys.exit(f"{path} cannot have the journal mode {journal}")
database.execute("pragma synchronous = full")
database.execute("create table notes(id integer primary key, body)")
database.execute("insert into notes values (1, randomblob(100))")
count, began = 0, time.monotonic()
while (took := time.monotonic() - began) < float(seconds):
    database.execute(statement).fetchall()
    count += 1
database.close()
os.remove(path)
print(count / took)
