"""Decides whether the run in a folder may continue with an experiment, or be returned as its result.

1. `fingerprinting.py` and `field_classes.py` describe an experiment, and a run records that description.
   `fingerprint.py` lists what a fingerprint holds.
2. The modules `changed_*.py` list the differences from the record. They reject nothing.
3. `doubts.py` settles those that rounding or an upgrade may explain, by the measurements of `repetition.py`.
4. `decision.py` judges each difference by itself, and takes the strictest answer.
5. `messages.py` words the answer, and `renewed_record.py` records it.

`comparison.py` calls them in this order.
"""
