"""Valid and invalid trace contexts."""

TRACE_ID = "4bf92f3577b34da6a3ce929d0e0e4736"
SPAN_ID = "00f067aa0ba902b7"
SAMPLED = f"00-{TRACE_ID}-{SPAN_ID}-01"
HOSTILE = {
    "empty": "",
    "words": "not a traceparent",
    "zero trace": f"00-{'0' * 32}-{SPAN_ID}-01",
    "zero span": f"00-{TRACE_ID}-{'0' * 16}-01",
    "forbidden version": f"ff-{TRACE_ID}-{SPAN_ID}-01",
    "upper case": f"00-{TRACE_ID.upper()}-{SPAN_ID}-01",
    "short": SAMPLED[:-1],
    "longer than its version": SAMPLED + "-00",
    "very long": SAMPLED + "-" + "0" * 5000,
    "no hexadecimal": SAMPLED.replace("4", "g"),
}
