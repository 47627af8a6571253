"""The work that a job which recommends adds to each training batch.

Interface: `steps` lists the steps, `recommender_learner` sends a recommender's pushes, and `retrieval_sampler`
samples requests for the top-k metrics.
"""
