"""Asks a region of Quorate whether a request may pass, and manages customers."""

from .aio import AsyncClient
from .metering import AsyncMeteredCall, MeteredCall
from .office import AsyncBackOffice, AsyncUsageRows, BackOffice, UsageRows
from .office_protocol import UnavailableError
from .protocol import Decision, Permit, QuorateError
from .records import Balance, Change, Customer, Expiring, Gap, ScheduledChange, Statement, TopUp, UsageRow
from .sync import Client

__all__ = [
    "AsyncBackOffice",
    "AsyncClient",
    "AsyncMeteredCall",
    "AsyncUsageRows",
    "BackOffice",
    "Balance",
    "Change",
    "Client",
    "Customer",
    "Decision",
    "Expiring",
    "Gap",
    "MeteredCall",
    "Permit",
    "QuorateError",
    "ScheduledChange",
    "Statement",
    "TopUp",
    "UnavailableError",
    "UsageRow",
    "UsageRows",
]
