"""The stream of a job: what it and the jobs below it tell their readers; see `AsyncJob.events`."""
