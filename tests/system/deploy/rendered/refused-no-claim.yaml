# Error: a directory in backup.url and backup.claimName belong together: give both, or an s3:// URL
