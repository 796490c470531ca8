# Error: journal.move needs journal.size: keep the journal's volume until every node has moved its journal back
