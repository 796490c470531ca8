"""Write a data frame to a topic, query the topic with SQL, and plot the result."""

import duckdb
import matplotlib.pyplot as plt
import pandas as pd

from distlog import SyncClient

with SyncClient() as log:
    log.create_topic("sales", exist_ok=True)
    log.write_frame("sales", pd.DataFrame({"name": ["tea", "milk", "tea"], "price": [3, 1, 4]}))
    sales = log.scan("sales", format="json")
    totals = duckdb.execute("select name, sum(price) total from sales group by 1 order by 1").df()

print(totals)
totals.plot.bar(x="name", y="total")
plt.savefig("sales.png")
