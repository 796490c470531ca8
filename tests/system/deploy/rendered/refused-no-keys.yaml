# Error: give objectStore.secretName, a secret with the credentials, or give the URL the option credentials=machine
