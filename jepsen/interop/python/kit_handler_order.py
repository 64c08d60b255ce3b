"""Makes `azure-iot-device` call each handler on one thread, so that a case sees the order in which the hub has sent.

The SDK passes what it receives, in order, to a pool of four threads. From Python 3.13 on, these often overtake each
other. Nothing on the wire changes. `released.py` adds this text to the kit of earlier releases.
"""

from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

from azure.iot.device.iothub import sync_handler_manager

sync_handler_manager.concurrent = SimpleNamespace(
    futures=SimpleNamespace(ThreadPoolExecutor=lambda max_workers: ThreadPoolExecutor(max_workers=1))
)
