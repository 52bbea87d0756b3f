"""The event stream of a job and its descendants, which programs and browsers follow; see
`AsyncJob.events`.
"""
