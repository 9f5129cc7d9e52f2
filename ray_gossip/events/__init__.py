"""What peers report to the driver: records, and the causes of rounds that did not average.

All three processes use it. `events.jsonl` stores these records, so their names and fields must not change.
"""
