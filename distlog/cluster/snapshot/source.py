"""The source of transfers: reads this node's files for peers that are behind.

Every node with a new enough checkpoint can be a source.  The source answers one request after the
other.  Between two requests it keeps the bytes of the last requested checkpoint, and the segments
of each peer's checkpoint (kept_files.py).  A worker reads the files, and a rate limit slows the
transfer down, so that clients come first.
"""

import asyncio
import logging
from collections import Counter, deque
from collections.abc import Callable
from contextlib import closing

from distlog.base.disk import Disk
from distlog.base.runtime import Clock, Worker
from distlog.base.tasks import Tasks, left_to_caller
from distlog.base.token_bucket import TokenBucket
from distlog.cluster.snapshot import messages
from distlog.cluster.snapshot.kept_files import KeptFiles
from distlog.cluster.snapshot.messages import (
    LISTED_MAX,
    PART_SIZE_MAX,
    TEXT_LENGTH_MAX,
    CheckpointPart,
    CheckpointRequest,
    FileRefusal,
    Part,
    PartRequest,
    Reason,
    Request,
    Response,
    Segments,
    SegmentsRequest,
)
from distlog.errors import DistlogError
from distlog.storage.listing import list_log
from distlog.storage.segment_files import SUFFIXES, segment_path
from distlog.storage.whole_files import read_whole

logger = logging.getLogger("distlog.catch_up.source")

# The limit on the waiting requests, of all peers together.
WAITING_MAX = 256
# The number of responses that the source prepares while it sends another response.
READ_AHEAD = 4
# The source sends no response while more bytes than this wait for the peer, because the peer's Raft
# messages queue behind those bytes.
QUEUED_SIZE_MAX = 2 << 20
POLL_INTERVAL_S = 0.002
# The source keeps the bytes of a checkpoint for this long after the last request.
CHECKPOINT_KEPT_S = 30.0
# After a pause, the source may send the budget of this much time at once.
BURST_S = 0.1
# A peer's report of a stall counts for this long.
STALL_KEPT_S = 60.0


class Source:
    """Answers the requests of peers."""

    def __init__(
        self,
        *,
        disk: Disk,
        checkpoint_path: str,
        topics_path: str,
        worker: Worker,
        clock: Clock,
        rate_max: int,
        send: Callable[[str, bytes], bool],
        waiting_size: Callable[[str], int],
        checkpoint_index: Callable[[], int],
        checkpoint_wanted: Callable[[int], None],
        kept_files: KeptFiles,
        tasks: Tasks,
    ) -> None:
        """Begin without requests.

        Args:
            rate_max: The bytes per second for all peers together; 0 for no limit.
            send: Queues a frame for a node.  Returns False if the frame cannot be sent.
            waiting_size: Returns the bytes that wait to be sent to a node.
            checkpoint_index: Returns the raft index of the newest durable checkpoint.
            checkpoint_wanted: Called when a peer needs a checkpoint at a raft index or later.
        """
        self._disk = disk
        self._checkpoint_path = checkpoint_path
        self._topics_path = topics_path
        self._worker = worker
        self._clock = clock
        self._bucket = TokenBucket(rate_max, BURST_S, clock.monotonic()) if rate_max else None
        self._send = send
        self._waiting_size = waiting_size
        self._checkpoint_index = checkpoint_index
        self._checkpoint_wanted = checkpoint_wanted
        self._kept_files = kept_files
        # By peer: the `stall` of its last request for a checkpoint, and the time of that request.
        self._stalls: dict[str, tuple[str, float]] = {}
        self._requests: deque[tuple[str, Request]] = deque()
        # The responses that are being prepared, in the order of sending.
        self._answers: deque[tuple[str, Request, asyncio.Future[bytes]]] = deque()
        self._tasks = tasks.child()
        self._checkpoint_reads = tasks.child(left_to_caller)
        # Raft index and bytes of the last requested checkpoint, and the time of the last request.
        self._checkpoint: tuple[int, bytes] | None = None
        self._checkpoint_used_at = 0.0
        self.counters: Counter[str] = Counter(requests=0, refusals=0, bytes_sent=0)

    def receive(self, sender: str, request: Request) -> None:
        """Queue a request."""
        self.counters["requests"] += 1
        if isinstance(request, CheckpointRequest):
            self._stalls[sender] = (request.stall, self._clock.monotonic())
        if len(self._requests) >= WAITING_MAX:
            self._refuse(sender, request, Reason.BUSY, "too many requests wait")
            return
        self._requests.append((sender, request))
        if not self._tasks.is_running:
            self._tasks.start(self._work())

    def stall_of(self, node_id: str) -> str:
        """Return why a peer's transfer makes no progress; "" unless the peer has just said so."""
        stall, heard_at = self._stalls.get(node_id, ("", 0.0))
        return stall if self._clock.monotonic() - heard_at < STALL_KEPT_S else ""

    def drop(self, node_id: str) -> None:
        """Forget a peer whose connection is closed, as it is after an installation."""
        self._requests = deque(each for each in self._requests if each[0] != node_id)
        self._stalls.pop(node_id, None)
        self._kept_files.release(node_id)

    def close(self) -> None:
        self._requests.clear()
        self._kept_files.close()

    async def _work(self) -> None:
        while self._requests or self._answers:
            while self._requests and len(self._answers) < READ_AHEAD:
                sender, request = self._requests.popleft()
                self._answers.append((sender, request, self._begin(sender, request)))
            delay_s = self._charge(0)
            if delay_s:
                await asyncio.sleep(delay_s)
            elif self._waiting_size(self._answers[0][0]) > QUEUED_SIZE_MAX:
                # Another peer may have room for its response.
                self._answers.rotate(-1)
                await asyncio.sleep(POLL_INTERVAL_S)
            else:
                await self._send_response(*self._answers.popleft())

    async def _send_response(
        self, sender: str, request: Request, response: asyncio.Future[bytes]
    ) -> None:
        try:
            payload = await response
        except DistlogError as error:
            # The file is missing or unreadable.
            # The peer asks another node, or for a newer checkpoint.
            logger.debug("nothing to copy peer=%s problem=%s", sender, error)
            self._refuse(sender, request, Reason.GONE, str(error)[:TEXT_LENGTH_MAX])
            return
        self._kept_files.renew(sender)
        self._charge(len(payload))
        self.counters["bytes_sent"] += len(payload)
        # A disconnected peer asks again when it is back.
        self._send(sender, payload)

    def _refuse(self, sender: str, request: Request, reason: Reason, problem: str) -> None:
        self.counters["refusals"] += 1
        self._send(sender, messages.encode(FileRefusal(request.number, reason, problem)))

    def _begin(self, sender: str, request: Request) -> asyncio.Future[bytes]:
        """Start to create the payload of a response."""
        match request:
            case CheckpointRequest():
                if request.position == 0 and request.index_min <= self._checkpoint_index():
                    self._kept_files.keep(sender)
                return self._checkpoint_reads.start(self._checkpoint_part(request))
            case SegmentsRequest():
                return self._worker.submit(lambda: messages.encode(self._list(request)))
            case PartRequest():
                return self._worker.submit(lambda: messages.encode(self._read(request)))

    # --- The checkpoint ---------------------------------------------------------------------------

    async def _checkpoint_part(self, request: CheckpointRequest) -> bytes:
        number = request.number
        now = self._clock.monotonic()
        if now - self._checkpoint_used_at > CHECKPOINT_KEPT_S:
            self._checkpoint = None
        self._checkpoint_used_at = now
        if request.position == 0:
            # The file may be a newer checkpoint already.
            # Then its parts do not match, and the peer asks again.
            raft_index = self._checkpoint_index()
            self._checkpoint = await self._worker.submit(self._read_checkpoint, raft_index)
        kept = self._checkpoint
        if kept is None or kept[0] < request.index_min:
            self._checkpoint_wanted(request.index_min)
            self.counters["refusals"] += 1
            problem = (
                f"its checkpoint is at {kept[0] if kept else 0}, and {request.index_min} is needed"
            )
            return messages.encode(FileRefusal(number, Reason.TOO_OLD, problem))
        raft_index, data = kept
        if request.position and (request.raft_index != raft_index or request.position >= len(data)):
            self.counters["refusals"] += 1
            problem = "there is another checkpoint by now"
            return messages.encode(FileRefusal(number, Reason.GONE, problem))
        end = request.position + self._part_size(PART_SIZE_MAX)
        part = data[request.position : end]
        return messages.encode(CheckpointPart(number, raft_index, len(data), part))

    def _read_checkpoint(self, raft_index: int) -> tuple[int, bytes] | None:
        if not self._disk.exists(self._checkpoint_path):
            return None
        return raft_index, read_whole(self._disk, self._checkpoint_path)

    # --- Segments ---------------------------------------------------------------------------------

    def _list(self, request: SegmentsRequest) -> Segments:
        path = f"{self._topics_path}/{request.partition_id:020d}"
        mark = messages.mark_of(request)
        listings, is_last = list_log(self._disk, path, mark, request.from_base, LISTED_MAX)
        return messages.segments_of(request.number, listings, is_last)

    def _read(self, request: PartRequest) -> Response:
        directory = f"{self._topics_path}/{request.partition_id:020d}"
        path = segment_path(directory, request.base_offset, SUFFIXES[request.file])
        with closing(self._disk.open(path, writable=False)) as file:
            data = file.read_at(request.position, self._part_size(request.size))
        if not data:
            return FileRefusal(
                request.number, Reason.GONE, f"{path} ends before byte {request.position}"
            )
        return Part(request.number, memoryview(data))

    def _charge(self, size: int) -> float:
        """Count `size` bytes as sent, and return the delay before more may be sent."""
        if self._bucket is None:
            return 0.0
        # A rounding error is no debt: so short a sleep would not advance the clock.
        return max(0.0, round(self._bucket.charge(size, self._clock.monotonic()), 6))

    def _part_size(self, size: int) -> int:
        """Return how many of `size` bytes go in one part: at most the budget of BURST_S."""
        if self._bucket is None:
            return size
        return min(size, max(4096, int(self._bucket.rate * BURST_S)))
