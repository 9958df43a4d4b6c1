"""Names, IDs and times for generated objects. The same seed gives the same names."""

import hashlib
import random
import re
import time
import uuid
from typing import Any

# A Kubernetes object, or a part of one, as JSON.
Object = dict[str, Any]

WORDS = re.findall(
    r"\w+",
    """
account address admin agent alert api archive asset audit auth backend balance basket batch billing booking broker
bucket cache campaign card carrier catalog channel checkout claim client cluster config consumer content contract
coupon customer dashboard database delivery device dispatch document driver email engine event export feature feed
fraud frontend gateway geo graph history identity image import index ingest insight inventory invoice journal kafka
ledger license limit listing loyalty mail media member merchant message metric mobile model monitor notify offer
onboarding order partner payment payout pipeline plan policy portal postgres price producer product profile promo
queue quote ranking rate receipt redis refund region registry report review reward risk route rule scheduler score
search session settlement shipping signup sms stock storage stream support sync tax tenant ticket token tracking
transfer upload user vault vendor wallet warehouse webhook worker
""",
)
REGISTRY = "registry.example.com"


def now(micro: bool = False) -> str:
    at = time.time()
    return time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(at)) + (f".{int(at % 1 * 1e6):06}Z" if micro else "Z")


def digest(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()


def words(r: random.Random, count: int, between: str = "-") -> str:
    return between.join(r.sample(WORDS, count))


def hexes(r: random.Random, count: int) -> str:
    return r.randbytes(count).hex()[:count]


def uid(r: random.Random) -> str:
    return str(uuid.UUID(bytes=r.randbytes(16), version=4))
