"""A seeded random model of calls and mappings on three mounts, judged against the history of changes.

`scripts/suites/page-model` runs it. The seed fixes the options, the faults and each worker's dice, but not
the order in which the workers run, so a finding may need several runs to come back.
"""
