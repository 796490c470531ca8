"""Writes on slow links and disks: `python -m benchmarks.links`.

__main__   the rows of the table, their targets, and the turns
systems    the clusters, each with a process for its loads
loads      that process
proxies    slow links
disks      slow disks
"""
