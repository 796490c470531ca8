"""Keeps its producer between calls, as on AWS Lambda, and is frozen while a record waits."""

import os
import signal
import time

from distlog import SyncClient

log = SyncClient()
log.create_topic("calls")
producer = log.producer("calls", linger_s=0.5, delivery_timeout_s=5)
producer.produce(b"first call").result()
producer.produce(b"second call")
time.sleep(0.05)
os.kill(os.getpid(), signal.SIGSTOP)
producer.produce(b"third call").result()
producer.produce(b"fourth call").result()
