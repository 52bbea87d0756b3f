"""Flow control: decides when writes, renewals and the ends of leases may enter the log, and when a
follower applies them. `limits` has the overview.
"""
