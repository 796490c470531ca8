# Error: give objectStore.secretName, a secret with the keys for S3, or add ?credentials=machine to the URL
