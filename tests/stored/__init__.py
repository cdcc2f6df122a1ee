"""What each released program has stored. `store` makes the archives, and `reopen` tests them.

    level-N.tar.xz    the directories of a stopped cluster, and `expected.json`: what the release showed
    dump-N.tar.xz     a dump of that cluster, and from level 3 on a directory of keys
    voters-N.tar.xz   from level 7 on: a cluster whose three voters were killed, and its `expected.json`

N is the newest format level of the release. No archive has a configuration. The keys protect nothing else,
and are valid for a hundred years.
"""
