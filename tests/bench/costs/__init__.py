"""Times every operation of every interface, at a usual size and at ten times that. Prints Markdown tables.

A gap is only reported. The program fails if an operation has no row, or if a request fails.
src/docs/reference/costs.md describes the method, and tests/bench/costs/rows.py how to add a row.
"""
