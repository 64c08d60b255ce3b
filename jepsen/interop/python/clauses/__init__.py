"""The normative statements of MQTT 3.1.1 and 5, each shown over real connections; `topics_clauses.py` has the cases.

`ids` has every statement's id. `wire`, `links` and `client` speak MQTT without a library, as none sends what is
forbidden or holds back an acknowledgement. `stage` runs scenarios, and the modules named here have them, by chapter.
"""

from . import auth, connect, delivery, filters, limits, malformed, publish, sessions, subscribe, websocket, wills

__all__ = [
    "auth",
    "connect",
    "delivery",
    "filters",
    "limits",
    "malformed",
    "publish",
    "sessions",
    "subscribe",
    "websocket",
    "wills",
]
