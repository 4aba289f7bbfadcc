"""Turns what a paid plan has left of a month into credit. Run it as often as you like: each row adds only once."""

import os
import sys
from datetime import UTC, datetime, timedelta

from quorate import BackOffice, QuorateError

#: It expires, so it does not pile up and is spent before bought credit. `usage.keep` must be longer.
LASTS = timedelta(days=31)

office = BackOffice(os.environ["QUORATE_ADMIN_URL"], token=os.getenv("QUORATE_BACK_OFFICE_TOKEN"))
for row in office.usage(policy="month", since=datetime.now(UTC) - LASTS):
    if row.final and row.plan and row.limit and row.end and (left := row.limit - row.used) > 0:
        try:
            office.top_up("credit", row.values, amount=left, id=f"rollover {row.start}", expires=row.end + LASTS)
        except QuorateError as refusal:  # A customer that was removed must not hold up the others.
            print(f"no rollover for {row.values}: {refusal}", file=sys.stderr)
