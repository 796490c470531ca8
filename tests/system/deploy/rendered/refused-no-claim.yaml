# Error: a directory in backup.url and backup.claimName belong together: give both, or the URL of a bucket
