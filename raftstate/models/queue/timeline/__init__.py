"""What has happened in a job. People read its `events`. A retry reads its `history`, which needs `notes`."""
