"""The calls that the web UI, the command, `admin` and the integrations need beyond the users' API.

A public name on a model's class is promised to users for ever, so these calls stand apart, and may change in
any release. They use the models' private attributes, so that no tool has to. Each call does one task, such
as answering a wait. None hands out the record or the rows behind a model.

    job_lists        finds jobs, and gives the line that a list shows for each
    jobs             explains, answers and retries jobs from outside
    running_job      serves a framework that runs within a typed job
    steps            serves a framework that makes the steps of a job or a workflow
    outside_answers  lets such a framework wait for an answer from another program
    conversations    keeps a framework's messages in a conversation
    web_sessions     serves the middleware that sets a session's cookie
    workflow_events  exports and imports a workflow's events
"""
