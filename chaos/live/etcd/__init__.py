"""Clients that speak etcd's API, for the scenario `etcd-api`.

calls       calls at one node, and which errors mean that a write was not applied
load        puts, gets and transactions on the registers that the library's clients use, too
locks       work under a lock of etcd's Lock service
watches     watches that resume as etcd's clients do
programs    runs those workers and watches at the nodes
verdict     judges those watches, and counts what the lock's holders did
"""
