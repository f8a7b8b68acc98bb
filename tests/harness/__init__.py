"""How pytest runs the tests: the choice of cases, forked processes and the ledger of CI."""
