"""A small stored cluster of each released format level: `store` makes one, and `reopen` tests one.

`level-N.tar.xz` has the directories of the servers, and `expected.json`: what the released program showed.
It has no configuration and no TLS key, so each test takes free ports and makes new keys.
"""
