"""What the sites of a training decide, and when. It uses no file, device, thread or clock.

Its procedures are generators, which yield the requests of `requests.py` and are sent the answers. A run
answers them with a folder and with JAX. The tests answer them with a seeded simulation of many sites.
`member.py` is the place to start.
"""
